"""channels_redis: each job is a message, to a channel or to its group. Channels has no delays and no retries."""

import asyncio

from channels_redis.core import RedisChannelLayer
from redis.asyncio import Redis

from ledger import PROCESS, URL, main, record


class RecordingClient(Redis):
    """A receiver pops a message, and then stores a copy. In between, only the receiver has it."""

    async def bzpopmin(self, keys, timeout):
        popped = await super().bzpopmin(keys, timeout)
        if popped:
            record("received", layer.deserialize(popped[1])["number"])
        return popped

    async def zadd(self, name, mapping):
        added = await super().zadd(name, mapping)
        for message in mapping:
            record("returned", layer.deserialize(message)["number"])
        return added


# A receiver waits for 5 s. Its socket must wait longer.
layer = RedisChannelLayer([{"address": URL, "socket_timeout": 30}], capacity=10_000)
run = asyncio.Runner().run


async def enqueue(number):
    # Each worker has its own channel. Receivers that share one put each other's unfinished messages back.
    channel = ["one", "two"][number % 2]
    message = {"type": "job", "number": number}
    if number % 3:
        await layer.send(channel, message)
    else:
        await layer.group_add("group", channel)
        await layer.group_send("group", message)
        await layer.group_discard("group", channel)


async def work():
    client = RecordingClient(connection_pool=layer.create_pool(0))
    layer.connection = lambda index: client
    while True:
        record("done", (await layer.receive(PROCESS))["number"])


main(lambda: run(work()), lambda number, delay: run(enqueue(number)))
