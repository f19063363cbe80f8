"""A cluster on loopback, with a process for each node."""

import contextlib
import json
import os
import secrets
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

from .node import HOST, POLL_SECONDS, Node
from .program import CremaError

Setting = str | int | Path | Sequence[str] | Sequence[int]
PURPOSES = ("gossip", "raft", "redis", "redis_cluster", "http")
MAX_NODES = 9


class Cluster:
    """Use it in a `with` statement, at whose end its processes and data are gone.

    `settings` have the names of the configuration file. Each wait ends after `timeout` seconds.
    """

    def __init__(self, nodes: int = 3, *, settings: Mapping[str, Setting] | None = None, timeout: float = 60) -> None:
        if not 1 <= nodes <= MAX_NODES:
            raise ValueError(f"a cluster for tests has 1 to {MAX_NODES} nodes, not {nodes}")
        self.nodes: list[Node] = []
        self._size, self._settings, self._timeout = nodes, dict(settings or {}), timeout
        self._resources = contextlib.ExitStack()

    def __enter__(self) -> Self:
        if self.nodes:
            raise CremaError("this cluster runs already")
        self._owner = os.getpid()
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.nodes = []
        # A forked child leaves the cluster to its parent.
        if os.getpid() == self._owner:
            self._resources.close()

    @property
    def url(self) -> str:
        """That of the first running node. Each node serves all keys."""
        return self._running()[0].url

    def leader(self, key: str, db: int = 0) -> Node:
        """The running node that leads the shard of this key. After a failure, it waits for the election."""
        deadline, why = time.monotonic() + self._timeout, "restart or resume a majority"
        while time.monotonic() < deadline:
            for node in self._running():
                try:
                    if json.loads(node.run("where", "--json", f"--db={db}", "--", key))["leader"] == node.id:
                        return node
                except CremaError as error:
                    why = str(error)
            time.sleep(POLL_SECONDS)
        raise CremaError(f"no running node leads {key!r}: {why}")

    def other_than(self, node: Node) -> Node:
        """A running node for clients, while this one fails."""
        return self._running(without=node)[0]

    def wait_ready(self) -> None:
        """Waits for all running nodes. Call it between two failures."""
        for node in self._running():
            node.wait_ready()

    def _running(self, without: Node | None = None) -> list[Node]:
        if running := [node for node in self.nodes if node.is_running and node is not without]:
            return running
        raise CremaError("too few nodes run: restart one" if self.nodes else "use `with Cluster() as cluster:`")

    def _start(self) -> None:
        directory = Path(tempfile.mkdtemp(prefix="crema-"))
        self._resources.callback(shutil.rmtree, directory, ignore_errors=True)
        free = iter(self._reserve_ports(self._size * len(PURPOSES)))
        ports = {id: {purpose: next(free) for purpose in PURPOSES} for id in range(1, self._size + 1)}
        name = f"test-{secrets.token_hex(4)}"
        for id, own in ports.items():
            settings: dict[str, Setting] = {
                "cluster": name,
                "node_id": id,
                "initial_members": list(ports),
                "seeds": [f"{HOST}:{other['gossip']}" for other in ports.values() if other is not own],
                "data_dir": directory / f"node-{id}",
                **{f"{purpose}_addr": f"{HOST}:{port}" for purpose, port in own.items()},
            }
            if fixed := sorted(settings.keys() & self._settings.keys()):
                raise ValueError(f"remove the settings {', '.join(fixed)}: the cluster chooses them")
            config = directory / f"node-{id}.toml"
            config.write_text(as_toml(settings | self._settings), encoding="utf-8")
            node = Node(id, own["redis"], own["redis_cluster"], config, self._timeout)
            self.nodes.append(node)
            self._resources.callback(node.kill)
            node.restart(wait=False)
        for node in self.nodes:
            node.wait_ready()

    def _reserve_ports(self, count: int) -> list[int]:
        with contextlib.ExitStack() as held:
            sockets = [held.enter_context(socket.socket()) for _ in range(count)]
            for one in sockets:
                one.bind((HOST, 0))
                one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            # Only Linux lets a node listen beside such a socket. It keeps the port free while the node is down.
            if sys.platform == "linux":
                self._resources.push(held.pop_all())
            return [one.getsockname()[1] for one in sockets]


def as_toml(settings: Mapping[str, Setting]) -> str:
    """TOML writes these values as JSON does."""

    def text(value: Setting) -> str:
        return json.dumps(value, default=os.path.abspath, ensure_ascii=False)

    return "".join(f"{text(name)} = {text(value)}\n" for name, value in settings.items())
