"""django-redis: two caches, on two nodes."""

from django.conf import settings
from django.core.cache import caches

from check import URLS, assert_exclusive, assert_raises, concurrently, equal, new_key, repeat

settings.configure(CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url} for url in URLS})
one, two = (caches[url] for url in URLS[:2])


def set_get():
    one.set("user", {"name": "Ada"}, timeout=60)
    equal([two.add("user", "Bob"), two.get("user")], [False, {"name": "Ada"}])
    assert 40 < two.ttl("user") <= 60, "the value has a wrong expiry"
    equal([one.persist("user"), two.ttl("user")], [True, None])


def many():
    one.set_many({"a": 1, "b": [2]}, timeout=60)
    equal(two.get_many(["a", "b", "missing"]), {"a": 1, "b": [2]})
    equal([one.delete_many(["a", "b"]), two.get_many(["a", "b"])], [2, {}])


def incr():
    """If the script fails, django-redis uses GET and SET instead. Only concurrent calls show this."""
    key = new_key()
    assert_raises(ValueError, lambda: one.incr(key))
    one.set(key, 0)
    equal(sorted(concurrently(lambda cache: cache.incr(key), [one, two] * 4)), list(range(1, 9)))
    equal(two.decr(key, 3), 5)


def lock():
    key = new_key()
    assert_exclusive(lambda cache: cache.lock(key, timeout=60, sleep=0.005, blocking_timeout=10), [one, two] * 2)
    equal(two.has_key(key), False)


def delete_pattern():
    one.set_many({"user": "Ada"} | {f"page/{i}": i for i in range(30)})
    equal(len(two.keys("page/*")), 30)
    two.delete_pattern("page/*")
    equal([one.keys("page/*"), one.get("user")], [[], "Ada"])


def collections():
    user, tags, ranks = new_key(), new_key(), new_key()
    equal([one.hset(user, "name", "Ada"), two.hexists(user, "name"), two.hlen(user)], [1, True, 1])
    equal([one.sadd(tags, "a", "b"), two.sunion(tags, "missing")], [2, {"a", "b"}])
    equal([one.zadd(ranks, {"Ada": 2, "Bob": 1}), two.zrange(ranks, 0, -1)], [2, ["Bob", "Ada"]])


def clear():
    one.set("user", "Ada")
    two.clear()
    equal(one.get("user"), None)


repeat(set_get, many, incr, lock, delete_pattern, collections, clear)
