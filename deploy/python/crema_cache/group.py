"""Processes that cannot outlive this one."""

import contextlib
import os
import signal
import subprocess
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

# Its input ends with this process, also after SIGKILL. The system then sends SIGHUP if the group is paused.
WATCHDOG = "trap '' HUP; echo; read line; kill -KILL 0"
_inputs: weakref.WeakSet[IO[bytes]] = weakref.WeakSet()


def _close_inputs() -> None:
    """Otherwise a forked worker would keep the nodes of its killed parent alive."""
    for pipe in _inputs:
        pipe.close()


os.register_at_fork(after_in_child=_close_inputs)


class Group:
    """A process group: a command, its children, and a watchdog."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], log: Path) -> None:
        # Each process of the command inherits the writing end. So the pipe ends with the last of them.
        self._ended, alive = os.pipe()
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", WATCHDOG], bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0
        )
        try:
            assert self._watchdog.stdin and self._watchdog.stdout
            _inputs.add(self._watchdog.stdin)
            self._watchdog.stdout.readline()
            with log.open("ab") as output:
                self._process = subprocess.Popen(
                    command,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=[alive],
                    process_group=self._watchdog.pid,
                )
        except BaseException:
            os.close(self._ended)
            self._watchdog.communicate()
            raise
        finally:
            os.close(alive)

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def pause(self) -> None:
        os.killpg(self._watchdog.pid, signal.SIGSTOP)
        os.kill(self._watchdog.pid, signal.SIGCONT)

    def resume(self) -> None:
        os.killpg(self._watchdog.pid, signal.SIGCONT)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._watchdog.pid, signal.SIGKILL)
        self._watchdog.communicate()
        self._process.wait()
        with open(self._ended, "rb") as pipe:
            pipe.read()
