"""Turns sentences into vectors, with all-MiniLM-L6-v2. The first use downloads 90 MB from Hugging Face."""

import numpy  # type: ignore[import-not-found]
import onnxruntime  # type: ignore[import-not-found]
from huggingface_hub import hf_hub_download  # type: ignore[import-not-found]
from tokenizers import Padding, Tokenizer  # type: ignore[import-not-found]

NAME = "Xenova/all-MiniLM-L6-v2"
DIMENSIONS = 384


class Model:
    def __init__(self) -> None:
        tokenizer = Tokenizer.from_file(hf_hub_download(NAME, "tokenizer.json"))
        tokenizer.padding = Padding()
        self.tokenizer = tokenizer.compile()
        self.session = onnxruntime.InferenceSession(hf_hub_download(NAME, "onnx/model.onnx"))

    def embed(self, sentences: list[str]) -> list[bytes]:
        """Each vector has the length 1."""
        encoded = self.tokenizer.encode_batch(sentences)
        ids, mask = numpy.array([one.ids for one in encoded]), numpy.array([one.attention_mask for one in encoded])
        tokens = self.session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": ids * 0})[0]
        return [(one / numpy.linalg.norm(one)).astype("<f4").tobytes() for one in (tokens * mask[..., None]).sum(1)]
