"""Repeats checks for CREMA_SECONDS, and prints one line for each."""

import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

URLS = os.environ["CREMA_URLS"].split(",")


def equal(found, expected):
    assert found == expected, f"{found!r} instead of {expected!r}"


def new_key():
    """Random keys reach all shards of database 0, also those that the killed node leads."""
    return uuid.uuid4().hex


def concurrently(function, clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        return list(pool.map(function, clients))


def assert_exclusive(lock, clients):
    """Increments a counter that only `lock(client)` protects. Two owners at the same time lose an increment."""
    count = 0

    def increment(client):
        nonlocal count
        with lock(client):
            before = count
            time.sleep(0.01)
            count = before + 1

    concurrently(increment, clients)
    equal(count, len(clients))


def assert_raises(error, function):
    try:
        function()
    except error:
        return
    raise AssertionError(f"no {error.__name__}")


def repeat(*checks):
    Path("started").touch()
    end = time.monotonic() + float(os.environ.get("CREMA_SECONDS", 0))
    slowest = dict.fromkeys(checks, 0)
    errors = {check: [] for check in checks}
    rounds = 0
    while rounds == 0 or time.monotonic() < end:
        rounds += 1
        for check in checks:
            start = time.monotonic()
            try:
                check()
            except Exception as error:
                errors[check].append(f"{type(error).__name__}: {error}")
            slowest[check] = max(slowest[check], time.monotonic() - start)
    for check in checks:
        result = f"FAILED {len(errors[check])} times, first: {errors[check][0]}" if errors[check] else "ok"
        print(f"{check.__name__}: {result} ({rounds} rounds, slowest {slowest[check]:.3f} s)", flush=True)
    sys.exit(any(errors.values()))
