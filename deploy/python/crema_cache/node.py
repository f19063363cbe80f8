"""One node of a cluster for tests."""

import subprocess
import time
from pathlib import Path

from . import program
from .group import Group
from .program import CremaError

HOST = "127.0.0.1"
POLL_SECONDS = 0.05


class Node:
    """It keeps its ports and its data directory through restarts."""

    def __init__(self, id: int, port: int, cluster_port: int, config: Path, timeout: float) -> None:
        self.id = id
        self.host = HOST
        self.port = port
        #: For clients of Redis Cluster.
        self.cluster_port = cluster_port
        self.url = f"redis://{HOST}:{port}"
        self._config, self._log, self._timeout = config, config.with_suffix(".log"), timeout
        self._group: Group | None = None
        self._is_paused = False

    def __repr__(self) -> str:
        return f"<node {self.id} at {self.url}>"

    @property
    def is_running(self) -> bool:
        """False after `kill` or `pause`. If it has ended by itself, `wait_ready` says why."""
        return self._group is not None and not self._is_paused

    def kill(self) -> None:
        """Ends it at once. Its connections close."""
        group, self._group, self._is_paused = self._group, None, False
        if group:
            group.kill()

    def pause(self) -> None:
        """Like a machine that hangs: its connections stay open, and get no replies."""
        self._started().pause()
        self._is_paused = True

    def resume(self) -> None:
        """Ends a pause."""
        self._started().resume()
        self._is_paused = False

    def restart(self, *, wait: bool = True) -> None:
        """Kills it if it runs, and starts it. While no majority runs, it cannot become ready: use `wait=False`."""
        self.kill()
        command = [program.path(), "start", "--config", str(self._config)]
        self._group = Group(command, program.environment(), self._log)
        if wait:
            self.wait_ready()

    def wait_ready(self) -> None:
        """Returns when it has its data, and each shard has a leader."""
        group, deadline = self._started(), time.monotonic() + self._timeout
        while True:
            try:
                self.run("probe", "ready")
                return
            except CremaError as error:
                if group.has_ended() or time.monotonic() > deadline:
                    why = "has ended" if group.has_ended() else f"is not ready: {error}"
                    raise CremaError("\n".join([f"node {self.id} {why}", *self.log().splitlines()[-10:]])) from None
            time.sleep(POLL_SECONDS)

    def run(self, *arguments: str) -> str:
        """Runs a command of `crema` at this node, such as `run("status", "--json")`, and returns its output."""
        end_of_flags = [*arguments, "--"].index("--")
        try:
            done = subprocess.run(
                [program.path(), *arguments[:end_of_flags], f"--config={self._config}", *arguments[end_of_flags:]],
                env=program.environment(),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                timeout=self._timeout,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise CremaError(f"node {self.id} has not answered in {self._timeout} s") from error
        if done.returncode != 0:
            raise CremaError((done.stdout + done.stderr).strip())
        return done.stdout

    def log(self) -> str:
        """What it has logged since the start of the cluster."""
        return self._log.read_text(encoding="utf-8", errors="replace")

    def _started(self) -> Group:
        if self._group is None:
            raise CremaError(f"node {self.id} was killed: call restart() first")
        return self._group
