"""Runs a broad mix of commands, so that the compiler learns which code is hot. Usage: train.py CREMA

The compiler inlines less into all other code. So a new kind of command needs a line in LOADS.
"""

import contextlib
import random
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import BinaryIO

SECONDS_PER_LOAD = 1.0
#: The commands in flight on each connection.
DEPTHS = [1] * 12 + [2, 4, 10, 25, 100]
#: Nodes, and their settings.
CLUSTERS = [
    (3, "--ephemeral --shards=1 --max-memory=0"),
    (3, "--ephemeral --shards=1 --max-memory=128mb --eviction=allkeys-lfu"),
    (3, "--data-dir=DIR --max-memory=1gb --eviction=allkeys-lru"),
    (5, "--ephemeral --shards=10 --max-memory=0"),
]
#: A capital stands for a value: K and F are one of many and of few numbers, V and L a short and a long text,
#: W some words, and E a vector. A caret is a blank within an argument.
LOADS = [
    "set s:K V",
    "get s:K",
    "get s:K | get s:K | get s:K | get s:K | set s:K V ex 30 | set s:K V",
    "incr n:K | expire n:K 2 | ttl s:K | exists s:K | del s:K | set k:K V nx px 500 | append s:K F | getex s:K ex 60",
    "mset s:K V s:K V s:K V s:K V | mget s:K s:K s:K s:K | unlink s:K s:K | scan 0 count 20",
    "hset h:K f:F V g V | hgetall h:K | hincrby h:K n 1 | hset h f:K V | hget h f:K | hmget h:K g n | hdel h f:K",
    "lpush l:F V | rpush l:F K K | rpop l:F | lpop l:F | lrange l:F 0 19 | lmove l:F l:F left right | lpush q V ; brpop q 1",
    "zadd z K m:K | zscore z m:K | zincrby z:K 1.5 m:F | zrange z 0 9 withscores | zrangebyscore z K +inf limit 0 5 | zpopmin z:K",
    "sadd t m:K | sismember t m:K | sadd t:K F F | smembers t:K | spop t:K | pfadd p:F K | setbit b:F K 1 | geoadd g F F m:K",
    "xadd x maxlen ~ 5000 * f V | xreadgroup group g c:F count 2 noack streams x > | xrevrange x + - count 5 | publish c:F V",
    "multi ; incr n:K ; hset h:K g V ; exec | eval return(redis.call('incr',KEYS[1])+#redis.call('hgetall',KEYS[2])) 2 n:K h:K",
    'json.set j:K $ {"id":7,"tags":["a","b"],"user":{"name":"Ada","score":1.5}} | json.get j:K | json.get j:K $.user.name',
    "set big:F L | get big:F | ping",
]
DIMENSIONS = 256
INDEX = "ft.create i prefix 1 d: schema body text kind tag price numeric " + " ".join(
    f"{kind} vector {kind} 6 type float32 dim {DIMENSIONS} distance_metric {metric}" for kind, metric in [("flat", "l2"), ("hnsw", "cosine")]
)
DOCUMENT = "hset d:K body W kind F price K flat E hnsw E"
#: A smaller index would have no sketches of its vectors.
DOCUMENTS = 5_000
#: They run last, so that the other loads have no index.
SEARCH_LOADS = [
    "ft.search i *=>[KNN^10^@flat^$v] params 2 v E nocontent dialect 2 | ft.search i *=>[KNN^10^@hnsw^$v] params 2 v E return 1 body dialect 2",
    "ft.search i W withscores return 1 price | ft.search i @kind:{7}^@price:[0^5000] sortby price nocontent",
    f"ft.aggregate i @price:[0^500] groupby 1 @kind reduce avg 1 @price | {DOCUMENT}",
]


def encode(line: str, rng: random.Random) -> bytes:
    def word(pattern: str) -> bytes:
        if pattern in ("V", "L"):
            return rng.randbytes(rng.choice([3, 20, 60, 200, 900] if pattern == "V" else [5_000, 40_000]))
        if pattern == "W":
            return b" ".join(b"word%d" % rng.randrange(100) for _ in range(rng.randint(1, 10)))
        if pattern == "E":
            return struct.pack(f"<{DIMENSIONS}f", *(byte / 128 - 1 for byte in rng.randbytes(DIMENSIONS)))
        count = {"K": 30_000, "F": 20}.get(pattern[-1])
        return (f"{pattern[:-1]}{rng.randrange(count)}" if count else pattern).replace("^", " ").encode()

    words = [word(pattern) for pattern in line.split()]
    words[0] = rng.choice([words[0], words[0].upper()])
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(part), part) for part in words)


def skip_replies(replies: BinaryIO, count: int) -> None:
    while count:
        line, count = replies.readline(), count - 1
        # Eviction can take the stream with its group.
        if not line or line[:1] == b"-" and not line.startswith(b"-NOGROUP"):
            raise RuntimeError(f"the node has replied {line!r}")
        if line[:1] == b"*":
            count += max(0, int(line[1:]))
        elif line[:1] == b"$" and line[1:2] != b"-":
            replies.read(int(line[1:]) + 2)


def send(port: int, load: str, depth: int, seed: int, seconds: float) -> None:
    rng, choices, until = random.Random(seed), load.split("|"), time.monotonic() + seconds
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as replies:
        while True:
            lines = [line for choice in rng.choices(choices, k=depth) for line in choice.split(";")]
            connection.sendall(b"".join(encode(line, rng) for line in lines))
            skip_replies(replies, len(lines))
            if time.monotonic() > until:
                return


@contextlib.contextmanager
def cluster(crema: str, size: int, settings: str, directory: str) -> Iterator[list[dict[str, int]]]:
    """Yields the ports of each node. A node writes its profile only at a planned stop."""
    with contextlib.ExitStack() as held:
        uses = ["gossip", "raft", "redis", "redis-cluster", "http"]
        ports = [{use: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for use in uses} for _ in range(size)]
    shared = [crema, "start", "--log=error", "--stop-grace-ms=1000", "--request-deadline-ms=30000"]
    shared += [f"--initial-members={','.join(map(str, range(1, size + 1)))}", f"--seeds=127.0.0.1:{ports[0]['gossip']}"]
    nodes = []
    try:
        for number, own in enumerate(ports, 1):
            flags = [flag.replace("DIR", f"{directory}/{number}") for flag in settings.split()]
            flags += [f"--{use}-addr=127.0.0.1:{port}" for use, port in own.items()]
            nodes.append(subprocess.Popen([*shared, f"--node-id={number}", *flags], stdout=subprocess.DEVNULL))
        for own in ports:
            ask(crema, own, "probe", "ready", "--wait")
        yield ports
    finally:
        for node in nodes:
            node.terminate()
        for node in nodes:
            node.wait(60)


def ask(crema: str, ports: dict[str, int], *words: str) -> None:
    subprocess.run([crema, *words, f"--http-addr=127.0.0.1:{ports['http']}"], stdout=subprocess.DEVNULL, check=True, timeout=120)


def train(crema: str, size: int, settings: str) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        cluster(crema, size, settings, directory) as ports,
        socket.create_connection(("127.0.0.1", ports[1]["redis"])) as subscriber,
        ThreadPoolExecutor(len(DEPTHS)) as pool,
    ):

        def run(loads: list[str], depths: list[int]) -> None:
            for load in loads:
                for client in [pool.submit(send, ports[i % size]["redis"], load, depth, i, SECONDS_PER_LOAD) for i, depth in enumerate(depths)]:
                    client.result()

        subscriber.sendall(b"subscribe c:1 c:2 c:3\r\n")
        send(ports[0]["redis"], "xgroup create x g 0 mkstream", 1, 0, 0)
        run(LOADS, DEPTHS)
        ask(crema, ports[0], "backup", f"{directory}/all.rdb")
        send(ports[0]["redis"], "flushall", 1, 0, 0)
        ask(crema, ports[0], "import", f"{directory}/all.rdb")
        send(ports[0]["redis"], f"flushall ; {INDEX}", 1, 0, 0)
        for seed in range(DOCUMENTS // 100):
            send(ports[0]["redis"], DOCUMENT, 100, seed, 0)
        run(SEARCH_LOADS, [1, 1, 2])


if __name__ == "__main__":
    for size, settings in CLUSTERS:
        train(sys.argv[1], size, settings)
