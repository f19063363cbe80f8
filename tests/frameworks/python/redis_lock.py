"""redis-py: its Lock, with clients on two nodes."""

import redis
from redis.exceptions import LockNotOwnedError

from check import URLS, assert_exclusive, assert_raises, equal, new_key, repeat

one, two = (redis.Redis.from_url(url) for url in URLS[:2])


def lock(client, key, timeout=60):
    return client.lock(key, timeout=timeout, sleep=0.005, blocking_timeout=10)


def mutual_exclusion():
    key = new_key()
    assert_exclusive(lambda client: lock(client, key), [one, two] * 2)
    equal(two.exists(key), 0)


def extend_and_reacquire():
    key = new_key()
    with lock(one, key) as held:
        held.extend(60)
        assert two.ttl(key) > 100, "the lock was not extended"
        held.reacquire()
        assert 40 < two.ttl(key) <= 60, "the expiry was not reset"


def expired_owner_cannot_release():
    key = new_key()
    expired = lock(one, key, timeout=0.02)
    assert expired.acquire()
    with lock(two, key) as held:
        assert_raises(LockNotOwnedError, expired.release)
        assert held.owned()


repeat(mutual_exclusion, extend_and_reacquire, expired_owner_cannot_release)
