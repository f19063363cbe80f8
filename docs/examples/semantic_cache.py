"""A semantic cache: a question finds the stored answer to a similar one, also after its leader was killed.

Usage: python docs/examples/semantic_cache.py target/release/crema

Needs `pip install redis huggingface_hub numpy onnxruntime 'tokenizers>=1'`. It starts its own cluster, on the ports of `crema dev`.
"""

import os
import signal
import subprocess
import sys

from embedding import DIMENSIONS, Model
from redis import Redis  # type: ignore[import-not-found]

FIRST_PORT = 6379
# Questions with a larger distance mean something else.
MAX_DISTANCE = 0.35


class SemanticCache:
    def __init__(self, redis: Redis, model: Model) -> None:
        self.redis, self.model = redis, model
        schema = f"meaning VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC COSINE"
        redis.execute_command(*f"FT.CREATE answers PREFIX 1 answer: SCHEMA {schema}".split())

    def store(self, question: str, answer: str) -> None:
        self.redis.hset(f"answer:{question}", mapping={"text": answer, "meaning": self.model.embed([question])[0]})

    def find(self, question: str) -> str | None:
        query = "@meaning:[VECTOR_RANGE $most $asked]=>{$YIELD_DISTANCE_AS: distance}"
        options = ["SORTBY", "distance", "LIMIT", 0, 1, "RETURN", 1, "text", "DIALECT", 2]
        parameters = ["PARAMS", 4, "most", MAX_DISTANCE, "asked", self.model.embed([question])[0]]
        count, *best = self.redis.execute_command("FT.SEARCH", "answers", query, *options, *parameters)
        return str(best[1][1]) if count else None


def show(model: Model, pids: list[int]) -> None:
    nodes = [Redis(port=FIRST_PORT + i, protocol=2, decode_responses=True) for i in range(len(pids))]
    leader = int(nodes[0].execute_command("CLUSTER", "SLOTS")[0][2][2][-4:], 16) - 1
    cache = SemanticCache(nodes[leader - 1], model)
    cache.store("What is the capital of France?", "Paris")
    cache.store("How long should green tea steep?", "Two minutes")
    os.kill(pids[leader], signal.SIGKILL)
    print(f"Killed node {leader + 1}, the leader, directly after the last write.")
    for question, expected in [
        ("For how many minutes do I brew green tea?", "Two minutes"),
        ("Which city is the French capital?", "Paris"),
        ("Who wrote Hamlet?", None),
    ]:
        answer = cache.find(question)
        print(f"{question} {answer or '(not in the cache)'}")
        assert answer == expected


def main() -> None:
    model, pids = Model(), list[int]()
    with subprocess.Popen([sys.argv[1], "dev", "--processes"], stdout=subprocess.PIPE, text=True) as cluster:
        try:
            for line in cluster.stdout or []:
                if line.startswith("ready"):
                    return show(model, pids)
                if line.strip()[:1].isdigit():
                    pids.append(int(line.split()[-1]))
        finally:
            cluster.terminate()
    sys.exit("the cluster has not started")


if __name__ == "__main__":
    main()
