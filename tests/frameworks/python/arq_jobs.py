"""arq. Its workers poll a sorted set, and claim jobs with WATCH."""

import asyncio

from arq import Retry, Worker, create_pool
from arq.connections import RedisSettings

from ledger import URL, main, perform

settings = RedisSettings.from_dsn(URL)
run = asyncio.Runner().run
pool = run(create_pool(settings))


async def job(context, number):
    try:
        await asyncio.to_thread(perform, number)
    except ValueError:
        raise Retry(defer=1)


def enqueue(number, delay):
    assert run(pool.enqueue_job("job", number, _defer_by=delay))


# The job of a worker that has ended runs again after job_timeout.
main(lambda: Worker([job], redis_settings=settings, job_timeout=10).run(), enqueue)
