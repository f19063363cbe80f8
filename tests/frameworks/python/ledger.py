"""The shared part of the job queues. count_jobs.py describes it."""

import itertools
import os
import sys
import time
from pathlib import Path

URL = os.environ["CREMA_URL"]
PROCESS = os.environ["CREMA_PROCESS"]


def record(event, number):
    with open("ledger", "a") as ledger:
        ledger.write(f"{event} {number} {PROCESS}\n")


def recorded(kind):
    lines = map(str.split, Path("ledger").read_text().splitlines())
    return {int(number) for event, number, _ in lines if event == kind}


def perform(number):
    if number % 10 == 7 and f"failed {number} " not in Path("ledger").read_text():
        record("failed", number)
        raise ValueError("wanted")
    time.sleep(0.02)
    record("done", number)


def main(work, enqueue, abandoned=None):
    if sys.argv[1] == "explain":
        for number in abandoned():
            record("abandoned", number)
        return
    if sys.argv[1] == "work":
        sys.exit(work())
    for number in itertools.count():
        enqueue(number, delay=1 if number % 10 == 3 else None)
        record("acknowledged", number)
        time.sleep(0.03)
