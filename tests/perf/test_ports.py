"""A free port stays free until its program listens."""

from __future__ import annotations

import socket

import pytest
import zmq

from perf.harness.servers import free_port
from tests.patterns.peers import raw_socket


def test_free_port_is_reserved_until_bound() -> None:
    first = free_port(2)
    for port in (first, first + 1):
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        with raw_socket(zmq.ROUTER, bind=f"tcp://127.0.0.1:{port}"):
            pass
