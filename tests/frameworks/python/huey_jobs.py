"""huey, with results."""

from huey import RedisHuey
from huey.storage import RedisStorage
from redis import ConnectionPool
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from ledger import PROCESS, URL, main, perform, record


class RecordingStorage(RedisStorage):
    def record(self, event, data):
        if data and PROCESS != "producer":
            record(event, huey.deserialize_task(data).args[0])
        return data

    def dequeue(self):
        return self.record("received", super().dequeue())

    def read_schedule(self, ts):
        return [self.record("received", data) for data in super().read_schedule(ts)]

    def enqueue(self, data, priority=None):
        super().enqueue(data, priority)
        self.record("returned", data)

    def add_to_schedule(self, data, ts):
        super().add_to_schedule(data, ts)
        self.record("returned", data)


# Without retries, a worker drops the jobs that it has taken when its connection fails.
pool = ConnectionPool.from_url(URL, retry=Retry(ConstantBackoff(0.2), 100))
# With this name, the queue is in the shard whose leader is killed.
huey = RedisHuey("jobs3", storage_class=RecordingStorage, connection_pool=pool)


@huey.task(retries=3, retry_delay=1)
def job(number):
    perform(number)
    return number


def enqueue(number, delay):
    result = job.schedule((number,), delay=delay) if delay else job(number)
    if number == 0:
        assert result.get(blocking=True, timeout=60) == 0


main(lambda: huey.create_consumer(workers=2).run(), enqueue)
