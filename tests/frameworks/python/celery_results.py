"""Celery: results in Crema. The worker is a thread here, because messages in memory need no broker.

Chords are in celery_jobs.py.
"""

from celery import Celery, group
from celery.contrib.testing.worker import start_worker

from check import URLS, equal, repeat

app = Celery("results", broker="memory://", backend=URLS[0])
app.conf.broker_transport_options = {"polling_interval": 0.02}


@app.task
def add(a, b):
    return a + b


@app.task
def fail():
    raise ValueError("wanted")


def result():
    result = add.delay(2, 3)
    equal([result.get(timeout=10), result.status], [5, "SUCCESS"])
    result.forget()


def error():
    result = fail.delay()
    equal(str(result.get(timeout=10, propagate=False)), "wanted")
    equal(result.status, "FAILURE")


def chain():
    equal((add.s(1, 2) | add.s(3)).delay().get(timeout=10), 6)


def group_of_tasks():
    result = group(add.s(i, i) for i in range(5)).delay()
    result.save()
    equal(result.get(timeout=10), [0, 2, 4, 6, 8])
    equal(app.GroupResult.restore(result.id).completed_count(), 5)


with start_worker(app, pool="solo", loglevel="CRITICAL", perform_ping_check=False):
    repeat(result, error, chain, group_of_tasks)
