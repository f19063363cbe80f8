"""redis-py: transactions with WATCH, with clients on two nodes."""

import time

import redis

from check import URLS, assert_raises, concurrently, equal, new_key, repeat

one, two = (redis.Redis.from_url(url, decode_responses=True) for url in URLS[:2])


def no_update_is_lost():
    source, target = new_key(), new_key()
    one.mset({source: 10, target: 0})

    def transfer(pipeline):
        balances = [int(balance) for balance in pipeline.mget(source, target)]
        time.sleep(0.005)
        pipeline.multi()
        pipeline.set(source, balances[0] - 1).set(target, balances[1] + 1)

    concurrently(lambda client: client.transaction(transfer, source, target), [one, two] * 2)
    equal(two.mget(source, target), ["6", "4"])


def undone_change_aborts():
    key = new_key()
    one.set(key, "old")
    with one.pipeline() as pipeline:
        pipeline.watch(key)
        two.set(key, "other")
        two.set(key, "old")
        pipeline.multi()
        assert_raises(redis.WatchError, pipeline.set(key, "new").execute)
    equal(two.get(key), "old")


def unwatch():
    key = new_key()
    with one.pipeline() as pipeline:
        pipeline.watch(key)
        two.set(key, "other")
        pipeline.unwatch()
        pipeline.multi()
        equal(pipeline.set(key, "new").execute(), [True])
    equal(two.get(key), "new")


repeat(no_update_is_lost, undone_change_aborts, unwatch)
