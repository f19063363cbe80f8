"""Celery with Crema as broker and for results. Every tenth job is a chord."""

import sys

import redis
from celery import Celery, chord
from celery.backends.redis import RedisBackend
from celery.signals import after_task_publish
from kombu.transport.redis import Channel, QoS

from ledger import PROCESS, URL, main, perform, record, recorded

app = Celery("jobs", broker=URL, backend=f"__main__:RecordingBackend+{URL}")
app.conf.task_acks_late = True
# Without these two, a worker drops a task if it cannot store a result or send a retry.
app.conf.result_backend_always_retry = True
app.conf.task_publish_retry_policy = {"max_retries": 100}
app.conf.broker_transport_options = {"visibility_timeout": 20, "unacked_restore_throttle": 1}


@app.task(autoretry_for=[ValueError], default_retry_delay=1)
def job(number):
    perform(number)


@app.task
def square(number):
    return number * number


@app.task
def collect(squares, number):
    assert squares == [0, 1, 4]
    perform(number)


class RecordingQoS(QoS):
    def append(self, message, delivery_tag):
        """Gets each message that BRPOP has returned, and stores it among the unacknowledged ones."""
        if "task" not in message.headers:
            return super().append(message, delivery_tag)
        args, _, workflow = message.decode()
        number = (workflow["chord"]["args"] if workflow["chord"] else args)[-1]
        record("received", number)
        super().append(message, delivery_tag)
        record("returned", number)


Channel.QoS = RecordingQoS


class RecordingBackend(RedisBackend):
    def on_chord_part_return(self, request, *args, **kwargs):
        """Counts a finished part, and sends the callback after the last one. Celery does not retry this."""
        number = request.chord["args"][-1]
        record(f"part{request.group_index}", number)
        try:
            return super().on_chord_part_return(request, *args, **kwargs)
        except redis.ConnectionError:
            record("interrupted", number)
            raise

    def chord_error_from_stack(self, callback, exc=None):
        """Gets the errors that on_chord_part_return catches itself."""
        if isinstance(sys.exc_info()[1], redis.ConnectionError):
            record("interrupted", callback["args"][-1])
        return super().chord_error_from_stack(callback, exc)


@after_task_publish.connect(sender=collect.name)
def record_callback(body, **_):
    record("queued", body[0][-1])


def abandoned():
    """The chords whose parts all ran, and whose connection broke before Crema confirmed the callback."""
    return (recorded("part0") & recorded("part1") & recorded("part2") & recorded("interrupted")) - recorded("queued")


def enqueue(number, delay):
    if number % 10 == 5:
        chord(square.s(i) for i in range(3))(collect.s(number))
    else:
        job.apply_async([number], countdown=delay)


main(lambda: app.worker_main(["worker", "--concurrency=2", f"--hostname={PROCESS}"]), enqueue, abandoned)
