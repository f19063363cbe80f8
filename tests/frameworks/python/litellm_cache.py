"""LiteLLM's semantic cache."""

import litellm
import model
from check import URLS, equal, new_key, repeat

model.serve()
litellm.cache = litellm.Cache(type="redis-semantic", redis_url=URLS[0], similarity_threshold=0.8)
cache = litellm.cache.cache


def asking(text):
    return [{"role": "user", "content": text}]


def semantic_cache():
    scope, answer = new_key(), {"answer": new_key()}
    cache.set_cache(scope, answer, messages=asking("what is the capital of France"))
    equal(cache.get_cache(scope, messages=asking("what is the capital city of France")), answer)
    equal(cache.get_cache(scope, messages=asking("how do fish sleep")), None)
    equal(cache.get_cache(new_key(), messages=asking("what is the capital of France")), None)


repeat(semantic_cache)
