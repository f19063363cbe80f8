"""The installed wheel, as a Python team uses it. Start it with run.sh."""

import re
import subprocess
import sys
import time
from importlib import metadata
from pathlib import Path

import psutil
import pytest
import redis
from crema_cache import Cluster, CremaError
from redis.backoff import NoBackoff
from redis.retry import Retry


def client(node, **options):
    return redis.Redis(node.host, node.port, retry=Retry(NoBackoff(), 0), **{"socket_timeout": 30, **options})


def expect_ended(processes):
    def runs(process):
        try:
            return process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    deadline = time.monotonic() + 30
    while (left := list(filter(runs, processes))) and time.monotonic() < deadline:
        time.sleep(0.05)
    for process in left:
        process.kill()
    assert not left


def test_the_examples_of_the_manual_run(crema_cluster):
    examples = re.findall(r"```python\n(.*?)```", metadata.distribution("crema-cache").read_text("METADATA"), re.DOTALL)
    assert len(examples) == 2
    names = {}
    exec("".join(examples), names)  # noqa: S102
    names["test_a_count_survives_its_leader"](crema_cluster)
    assert sum(node.is_running for node in crema_cluster.nodes) == 2


def test_a_paused_leader_is_silent_and_gets_a_successor(crema_cluster):
    leader = crema_cluster.leader("--key")
    leader.pause()
    assert client(crema_cluster.leader("--key")).incr("--key") == 1
    with pytest.raises(redis.TimeoutError):
        client(leader, socket_timeout=0.3).ping()
    leader.resume()
    crema_cluster.wait_ready()
    assert client(leader).get("--key") == b"1"


def test_data_and_ports_outlast_the_death_of_all_nodes(crema_cluster):
    first = crema_cluster.nodes[0]
    client(first).set("key", "value")
    for node in crema_cluster.nodes:
        node.kill()
    with pytest.raises(redis.ConnectionError):
        client(first).ping()
    for node in crema_cluster.nodes:
        node.restart(wait=False)
    crema_cluster.wait_ready()
    first.restart(wait=False)
    assert client(crema_cluster.leader("key")).get("key") == b"value"
    first.restart()
    assert client(first).get("key") == b"value"


def test_settings_count_and_variables_do_not(tmp_path, monkeypatch):
    monkeypatch.setenv("CREMA_NODE_ID", "7")
    monkeypatch.chdir(tmp_path)
    (file := Path('my "password" ☕')).write_text("secret\n")
    with Cluster(1, settings={"requirepass_file": file}) as cluster:
        assert client(cluster.leader("key"), password="secret").set("key", 1)
        with pytest.raises(redis.AuthenticationError):
            client(cluster.nodes[0]).get("key")


def test_a_wrong_setting_is_named_and_leaves_no_process():
    with pytest.raises(CremaError, match="max_memroy"), Cluster(settings={"max_memroy": "1gb"}):
        pass
    assert not psutil.Process().children(recursive=True)


@pytest.mark.parametrize("is_killed", [False, True])
def test_no_node_outlives_python(is_killed, tmp_path):
    script = "from crema_cache import Cluster\nwith Cluster() as c: c.nodes[0].pause(); input('ready\\n')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], env={"TMPDIR": tmp_path}, **pipes) as python:
        assert python.stdout.readline() == b"ready\n"
        family = psutil.Process(python.pid).children(recursive=True)
        if is_killed:
            python.kill()
        python.communicate(b"\n")
    assert len(family) == 9
    expect_ended(family)
    assert is_killed or not list(tmp_path.iterdir())


def test_a_forked_child_neither_ends_nor_keeps_the_nodes(tmp_path):
    script = """
import os, sys
from crema_cache import Cluster
with Cluster(1) as cluster:
    os.waitpid(os.fork() or sys.exit(), 0)
    cluster.wait_ready()
    if worker := os.fork():
        print(worker, flush=True)
    sys.stdin.read()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], env={"TMPDIR": tmp_path}, **pipes) as python:
        worker = int(python.stdout.readline())
        family = [one for one in psutil.Process(python.pid).children(recursive=True) if one.pid != worker]
        python.kill()
        assert len(family) == 3
        expect_ended(family)


def test_uvx_runs_the_program():
    (wheel,) = Path().glob("*.whl")
    uvx = [Path(sys.executable).with_name("uvx"), "--no-cache", "--offline", "--python", sys.executable]
    assert subprocess.check_output([*uvx, "--from", wheel.resolve(), "crema-cache", "--version"]).startswith(b"crema ")
