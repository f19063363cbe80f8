"""huey, with results. It needs no hash tag in database 0."""

from huey import RedisHuey
from redis import ConnectionPool
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from ledger import URL, main, perform

# Without retries, a worker drops the jobs that it has taken when its connection fails.
pool = ConnectionPool.from_url(URL, retry=Retry(ConstantBackoff(0.2), 100))
# With this name, the queue is in the shard of database 1, whose leader is killed.
huey = RedisHuey("jobs10", connection_pool=pool)


@huey.task(retries=3, retry_delay=1)
def job(number):
    perform(number)
    return number


def enqueue(number, delay):
    result = job.schedule((number,), delay=delay) if delay else job(number)
    if number == 0:
        assert result.get(blocking=True, timeout=60) == 0


main(lambda: huey.create_consumer(workers=2).run(), enqueue)
