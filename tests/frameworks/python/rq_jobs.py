"""RQ with its scheduler. Every tenth job depends on another job."""

from datetime import timedelta

import redis
from rq import Queue, Retry, Worker

from ledger import URL, main, perform

# Without retries, a lost connection ends the worker and its scheduler. Delayed jobs then wait for the next maintenance.
queue = Queue(connection=redis.from_url(URL, retry=redis.retry.Retry(redis.backoff.ConstantBackoff(0.2), 100)))


def enqueue(number, delay):
    if delay:
        queue.enqueue_in(timedelta(seconds=delay), perform, number, retry=Retry(max=3))
    else:
        first = queue.enqueue(abs, number, retry=Retry(max=3)) if number % 10 == 5 else None
        queue.enqueue(perform, number, retry=Retry(max=3), depends_on=first)


def abandoned():
    """The jobs that BLMOVE has moved and that no worker has started. Crema must still have all their data."""
    ids = queue.intermediate_queue.get_job_ids()
    assert len(ids) <= 2, f"each of the two workers can miss only one reply: {ids}"
    for job in map(queue.fetch_job, ids):
        if job and job.is_queued and (job.func is perform or any(map(queue.fetch_job, job.dependent_ids))):
            yield job.args[0]


main(lambda: Worker([queue]).work(with_scheduler=True), enqueue, abandoned)
