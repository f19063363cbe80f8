"""channels_redis: each job is a message, to a channel or to its group. Channels has no delays and no retries."""

import asyncio

from channels_redis.core import RedisChannelLayer

from ledger import PROCESS, URL, main, record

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
    while True:
        record("done", (await layer.receive(PROCESS))["number"])


main(lambda: run(work()), lambda number, delay: run(enqueue(number)))
