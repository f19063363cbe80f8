"""redlock-py: locks. Each client gets one address, because all nodes have the same keys."""

from contextlib import contextmanager

from redlock import Redlock

from check import URLS, assert_exclusive, equal, new_key, repeat

one, two = (Redlock([url], retry_count=1000, retry_delay=0.01) for url in URLS[:2])
observer = two.servers[0]


@contextmanager
def lock(client, key):
    held = client.lock(key, 60_000)
    assert held, "the lock is still taken"
    yield held
    client.unlock(held)


def mutual_exclusion():
    key = new_key()
    assert_exclusive(lambda client: lock(client, key), [one, two] * 2)
    equal(observer.exists(key), 0)


def only_owner_can_release():
    key = new_key()
    with lock(one, key) as held:
        two.unlock(held._replace(key=b"wrong token"))
        equal(observer.get(key), held.key)
    equal(observer.exists(key), 0)


repeat(mutual_exclusion, only_owner_can_release)
