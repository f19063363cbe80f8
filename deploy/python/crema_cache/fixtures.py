"""The plugin for pytest."""

from collections.abc import Iterator

import pytest

from .cluster import Cluster


@pytest.fixture
def crema_cluster() -> Iterator[Cluster]:
    """Three new Crema nodes. A failed test shows their logs."""
    with Cluster() as cluster:
        yield cluster
        for node in cluster.nodes:
            print(f"The log of node {node.id}:\n{node.log()}")
