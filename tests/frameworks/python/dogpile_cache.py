"""dogpile.cache: two regions, on two nodes, with a distributed lock."""

import time

import redis
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

from check import URLS, concurrently, equal, new_key, repeat

arguments = {
    "redis_expiration_time": 60,
    "distributed_lock": True,
    "thread_local_lock": False,
    "lock_timeout": 15,
    "lock_sleep": 0.005,
}
one, two = (
    make_region().configure("dogpile.cache.redis", arguments={"url": url, **arguments}) for url in URLS[:2]
)
observer = redis.Redis.from_url(URLS[1])


def value_is_created_once():
    key = new_key()
    calls = []

    def create():
        calls.append(key)
        equal(observer.exists(f"_lock{key}"), 1)
        time.sleep(0.01)
        return "page"

    equal(concurrently(lambda region: region.get_or_create(key, create), [one, two] * 2), ["page"] * 4)
    equal([len(calls), observer.exists(f"_lock{key}")], [1, 0])


def multi():
    one.set_multi({"a": 1, "b": [2]})
    equal(two.get_multi(["a", "b", "c"]), [1, [2], NO_VALUE])
    equal(two.get_or_create_multi(["a", "c", "d"], lambda *keys: [key * 2 for key in keys]), [1, "cc", "dd"])
    one.delete_multi(["a", "b", "c", "d"])
    equal(two.get_multi(["a", "d"]), [NO_VALUE] * 2)


repeat(value_is_created_once, multi)
