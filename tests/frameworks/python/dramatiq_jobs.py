"""Dramatiq, with results."""

import signal

import dramatiq
import redis
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from ledger import URL, main, perform

# Without retries, a worker drops a failed job if it cannot add it to the queue again.
client = redis.from_url(URL, retry=redis.retry.Retry(redis.backoff.ConstantBackoff(0.2), 100))
broker = RedisBroker(client=client, heartbeat_timeout=15_000, maintenance_chance=100_000)
broker.add_middleware(Results(backend=RedisBackend(client=client)))
dramatiq.set_broker(broker)


@dramatiq.actor(min_backoff=500, store_results=True)
def job(number):
    perform(number)
    return number


def enqueue(number, delay):
    message = job.send_with_options(args=(number,), delay=delay and delay * 1000)
    if number == 0:
        assert message.get_result(block=True, timeout=60_000) == 0


def work():
    dramatiq.Worker(broker, worker_threads=2).start()
    signal.pause()


main(work, enqueue)
