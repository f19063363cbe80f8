"""Writes the vectors of real sentences for `crema-benches search`, as little-endian floats.

Usage: python benches/embed.py FILE [COUNT]

Needs Debian's wordnet-base, and `pip install huggingface_hub numpy onnxruntime 'tokenizers>=1'`. The sentences are the definitions
in Princeton University's WordNet 3.0, and the model is all-MiniLM-L6-v2.
"""

import random
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent.parent / "docs" / "examples"))

from embedding import Model

BATCH = 64


def main() -> None:
    lines = [line for file in Path("/usr/share/wordnet").glob("data.*") for line in file.read_text().splitlines()]
    sentences = sorted({line.split(" | ")[1].split(";")[0].strip() for line in lines if " | " in line})
    if not sentences:
        sys.exit("WordNet is missing: install the package wordnet-base")
    random.Random(1).shuffle(sentences)
    chosen = sentences[: int(sys.argv[2]) if len(sys.argv) > 2 else None]
    # Sentences of one length need no padding.
    by_length, model = sorted(chosen, key=len), Model()
    vectors = [one for at in range(0, len(chosen), BATCH) for one in model.embed(by_length[at : at + BATCH])]
    of_sentence = dict(zip(by_length, vectors, strict=True))
    Path(sys.argv[1]).write_bytes(b"".join(of_sentence[sentence] for sentence in chosen))


if __name__ == "__main__":
    main()
