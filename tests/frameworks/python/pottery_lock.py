"""pottery: locks, IDs, containers and cache. Each client gets one address, because all nodes have the same keys."""

import redis
from pottery import NextID, RedisDeque, RedisDict, RedisSet, RedisSimpleQueue, Redlock, ReleaseUnlockedLock, redis_cache

from check import URLS, assert_exclusive, assert_raises, concurrently, equal, new_key, repeat

one, two = (redis.Redis.from_url(url) for url in URLS[:2])


def lock(client, key):
    return Redlock(
        key=key, masters={client}, raise_on_redis_errors=True, auto_release_time=60, context_manager_timeout=10
    )


def mutual_exclusion():
    key = new_key()
    assert_exclusive(lambda client: lock(client, key), [one, two] * 2)
    equal(two.exists(lock(two, key).key), 0)


def extend():
    with lock(one, new_key()) as held:
        two.expire(held.key, 20)
        assert 0 < held.locked() <= 20, "the lock reports a wrong expiry"
        held.extend()
        assert held.locked() > 40, "the lock was not extended"


def only_owner_can_release():
    key = new_key()
    with lock(one, key) as held:
        other = lock(two, key)
        equal(other.acquire(blocking=False), False)
        assert_raises(ReleaseUnlockedLock, other.release)
        assert held.locked()


def ids_are_unique():
    key = new_key()
    # A client must retry each time that another client gets an ID first.
    generators = [NextID(key=key, masters={client}, raise_on_redis_errors=True, num_tries=8) for client in (one, two)]
    equal(sorted(concurrently(next, generators * 4)), list(range(1, 9)))


def containers():
    for container, content in [(RedisDict, {"a": 1, "b": [2]}), (RedisSet, {1, "b"}), (RedisDeque, [3, 1, 2])]:
        key = new_key()
        container(content, redis=one, key=key)
        equal(type(content)(container(redis=two, key=key)), content)


def queue():
    key = new_key()
    RedisSimpleQueue(redis=one, key=key).put("job")
    equal(RedisSimpleQueue(redis=two, key=key).get(), "job")


def cache():
    cached = redis_cache(redis=one, key=new_key())(lambda number: new_key())
    equal(cached(1), cached(1))


repeat(mutual_exclusion, extend, only_owner_can_release, ids_are_unique, containers, queue, cache)
