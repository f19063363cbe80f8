"""aiocache: two caches, on two nodes, with RedLock and OptimisticLock."""

import asyncio
import functools

from aiocache import Cache
from aiocache.lock import OptimisticLock, OptimisticLockError, RedLock

from check import URLS, equal, new_key, repeat

loop = asyncio.new_event_loop()
one, two = (Cache.from_url(url) for url in URLS[:2])


def blocking(check):
    return functools.wraps(check)(lambda: loop.run_until_complete(check()))


async def multi():
    await one.multi_set([("a", 1), ("b", [2])], ttl=60)
    equal(await two.multi_get(["a", "b", "missing"]), [1, [2], None])
    equal([await two.increment("a", 2), await two.delete("b")], [3, 1])


async def red_lock():
    """RedLock admits all waiting clients after the first release. So it protects only the first computation."""
    key = new_key()

    async def read(cache):
        async with RedLock(cache, key, lease=15):
            return await cache.get(key)

    async with RedLock(one, key, lease=15):
        readers = asyncio.gather(read(one), read(two))
        await asyncio.sleep(0.02)
        equal(await two.exists(f"{key}-lock"), True)
        await one.set(key, "page")
    equal(await readers, ["page", "page"])
    equal(await two.exists(f"{key}-lock"), False)


async def optimistic_lock():
    key = new_key()
    await one.set(key, "old")
    async with OptimisticLock(one, key) as first, OptimisticLock(two, key) as second:
        results = await asyncio.gather(first.cas(0), second.cas(1, ttl=60), return_exceptions=True)
    equal({type(result) for result in results}, {bool, OptimisticLockError})
    equal(await two.get(key), results.index(True))


async def clear():
    await one.set("user", "Ada", namespace="shop")
    await one.set("user", "Bob")
    await two.clear(namespace="shop")
    equal([await one.get("user", namespace="shop"), await one.get("user")], [None, "Bob"])
    await two.clear()
    equal(await one.get("user"), None)


repeat(*map(blocking, [multi, red_lock, optimistic_lock, clear]))
