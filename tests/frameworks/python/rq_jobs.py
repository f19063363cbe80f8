"""RQ with its scheduler. Every tenth job depends on another job."""

from datetime import timedelta

import redis
from rq import Queue, Retry, Worker

from ledger import URL, main, perform

# Without retries, a lost connection ends the worker and its scheduler. Delayed jobs then wait for the next maintenance.
queue = Queue(connection=redis.from_url(URL, retry=redis.retry.Retry(redis.backoff.ConstantBackoff(0.2), 100)))


def enqueue(number, delay):
    if delay:
        queue.enqueue_in(timedelta(seconds=delay), perform, number)
    else:
        first = queue.enqueue(abs, number) if number % 10 == 5 else None
        queue.enqueue(perform, number, retry=Retry(max=3), depends_on=first)


main(lambda: Worker([queue]).work(with_scheduler=True), enqueue)
