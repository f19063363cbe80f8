"""mem0. It drops and creates its index at each start, and searches at once."""

import model
from check import URLS, equal, new_key, repeat
from mem0 import Memory

model.serve()


def start(url):
    store = {"provider": "redis", "config": {"redis_url": url, "embedding_model_dims": model.DIMENSIONS}}
    return Memory.from_config({"vector_store": store, "history_db_path": ":memory:"})


def texts(found):
    return [memory["memory"] for memory in found["results"]]


def memories():
    owner, writer = {"user_id": new_key(), "agent_id": "waiter"}, start(URLS[0])
    drink = writer.add("likes black coffee", infer=False, **owner)["results"][0]["id"]
    writer.add("lives in Paris", infer=False, **owner)
    reader = start(URLS[1])
    equal(texts(reader.search("black coffee", filters=owner, top_k=1)), ["likes black coffee"])
    writer.update(drink, "likes green tea")
    equal(texts(reader.search("green tea", filters=owner, top_k=1)), ["likes green tea"])
    writer.delete(drink)
    equal(texts(reader.get_all(filters=owner)), ["lives in Paris"])


repeat(memories)
