"""Runs a job queue with two workers and a producer, and counts its jobs. Usage: count_jobs.py PROGRAM...

`PROGRAM produce` adds numbered jobs until it is killed. `PROGRAM work` is a worker. Both connect to CREMA_URL, and
append "EVENT NUMBER PROCESS" to the file `ledger`. So the count does not depend on Crema.
Of ten jobs, number 3 is delayed, and number 7 fails once.

Some workers drop a job that they hold when their connection fails. They record "received" when they have read a job
from the reply of a pop, and "returned" when Crema has confirmed that it stores this job again. A lost job fails the run
unless it was received more often than returned. So an earlier delivery does not excuse the loss of a retry.

If EXPLAIN is set, `PROGRAM explain` runs after a loss. It records "abandoned" for each job that it can prove the library
left behind. Both proofs count only if the workers' node was killed.
"""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

URLS = os.environ["CREMA_URLS"].split(",")
WORKERS_DISCONNECT = os.environ.get("CREMA_FAULT") in ("node", "both")
JOBS_AFTER_FAULT = 50
# Longer than Crema holds the elements for a dead node. Otherwise the count misses jobs that are done twice.
SECONDS_AFTER_FAULT = 10
PATIENCE_SECONDS = 180
IDLE_SECONDS = 40
LEDGER = Path("ledger")


class Process:
    def __init__(self, name, role, url):
        self.command = [*sys.argv[1:], role]
        self.env = os.environ | {"CREMA_URL": url, "CREMA_PROCESS": name}
        self.starts = 0
        self.start()

    def start(self):
        self.starts += 1
        self.child = subprocess.Popen(self.command, env=self.env, start_new_session=True)

    def has_ended(self):
        return self.child.poll() is not None

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)


def events(kind):
    lines = (line.split() for line in LEDGER.read_text().split("\n")[:-1])
    return [(int(number), process) for event, number, process in lines if event == kind]


def jobs(kind):
    return Counter(number for number, _ in events(kind))


def missing():
    return sorted(jobs("acknowledged").keys() - jobs("done").keys())


def wait_until(condition, seconds=PATIENCE_SECONDS):
    """Meanwhile restarts workers that end with their connection, as a service manager does."""
    end = time.monotonic() + seconds
    while not condition() and time.monotonic() < end:
        for worker in filter(Process.has_ended, workers):
            assert WORKERS_DISCONNECT, "a worker has ended"
            worker.kill()
            worker.start()
        time.sleep(0.2)
    return condition()


def produce_until(condition, problem):
    assert wait_until(lambda: producer.has_ended() or condition()), problem
    assert not producer.has_ended(), "the producer has ended"


def work_during_fault():
    produce_until(lambda: len({process for _, process in events("done")}) == len(workers), "a worker does no jobs")
    Path("started").touch()
    produce_until(Path("killed").exists, "no node was killed")
    enough = len(jobs("acknowledged")) + JOBS_AFTER_FAULT
    end = time.monotonic() + SECONDS_AFTER_FAULT
    produce_until(lambda: max(jobs("done")) >= enough and time.monotonic() > end, "the queue has stopped")
    producer.kill()


def finish_jobs():
    wait_until(lambda: not missing() or time.time() - LEDGER.stat().st_mtime > IDLE_SECONDS)
    if missing() and WORKERS_DISCONNECT:
        # Dramatiq keeps a job for its worker until that ends, even if the reply with the job was lost.
        print(f"Restarting the workers, because these jobs are not done: {missing()}", flush=True)
        for worker in workers:
            worker.kill()
        wait_until(lambda: not missing(), IDLE_SECONDS)


def abandoned_jobs():
    if not (missing() and WORKERS_DISCONNECT and os.environ.get("EXPLAIN")):
        return []
    assert Process("explainer", "explain", URLS[1]).child.wait() == 0, "the search for proofs has failed"
    return jobs("abandoned")


def report():
    acknowledged, done, lost = jobs("acknowledged"), jobs("done"), missing()
    twice = sum(count > 1 for count in done.values())
    restarts = sum(worker.starts - 1 for worker in workers)
    counts = f"{len(acknowledged)} acknowledged, {len(acknowledged & done)} done, {len(lost)} lost, {twice} done twice"
    Path("summary").write_text(counts + (f", {restarts} worker restarts" if restarts else ""))
    dropped = jobs("received") - jobs("returned") if WORKERS_DISCONNECT else {}
    abandoned = abandoned_jobs()
    unexplained = [number for number in lost if number not in dropped and number not in abandoned]
    assert not unexplained, f"lost jobs, without proof that a disconnected worker held them: {unexplained}"
    if lost:
        print(f"Crema delivered these jobs, and a worker dropped them: {lost}")
    # Without a connection, a worker cannot report that it has done a job.
    assert WORKERS_DISCONNECT or not twice, "jobs were done twice"


signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
LEDGER.write_text("")
workers = [Process("one", "work", URLS[0]), Process("two", "work", URLS[0 if WORKERS_DISCONNECT else 1])]
producer = Process("producer", "produce", URLS[1])
try:
    work_during_fault()
    finish_jobs()
finally:
    for process in [producer, *workers]:
        process.kill()
report()
