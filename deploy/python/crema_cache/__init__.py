"""Starts a real Crema cluster for tests, and lets its nodes fail."""

from .cluster import Cluster
from .node import Node
from .program import CremaError

__all__ = ["Cluster", "CremaError", "Node"]
