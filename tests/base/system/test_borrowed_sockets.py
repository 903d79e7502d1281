"""A borrowed socket is never closed, and keeps its mode."""

import gc
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import zmesh.base.system
from tests.patterns.interruptions import at_each_point
from zmesh.base.system.borrowed_sockets import BorrowedSocket, borrow_socket, duplicate_socket
from zmesh.base.system.c_sockets import CSocket, OwnedCSocket

type Wrap = Callable[[int], BorrowedSocket]


@pytest.fixture(params=["127.0.0.1", "::1"])
def ends(request: pytest.FixtureRequest) -> Iterator[tuple[socket.socket, socket.socket]]:
    family = socket.AF_INET6 if ":" in request.param else socket.AF_INET
    with (
        socket.create_server((request.param, 0), family=family) as server,
        socket.create_connection(server.getsockname()[:2]) as client,
        server.accept()[0] as accepted,
    ):
        yield client, accepted


@pytest.fixture(params=[borrow_socket, CSocket])
def wrap(request: pytest.FixtureRequest) -> Wrap:
    """Linux runs the implementation of macOS and Windows too."""
    return request.param


def test_a_borrowed_socket_answers_as_its_owner_does(wrap: Wrap, ends) -> None:
    client, accepted = ends
    borrowed = wrap(client.fileno())
    assert borrowed.family == client.family
    assert borrowed.getsockname() == client.getsockname()
    assert borrowed.getpeername() == client.getpeername()
    borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    assert borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE, 4) == struct.pack("i", socket.SOCK_STREAM)
    borrowed.shutdown(socket.SHUT_WR)
    assert accepted.recv(1) == b""


def test_a_borrowed_unix_socket_has_its_path(wrap: Wrap, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("listener")
        assert wrap(listener.fileno()).getsockname() == "listener"
        with pytest.raises(OSError, match="not connected"):
            wrap(listener.fileno()).getpeername()


@pytest.mark.parametrize("timeout_s", [0, 30])
def test_a_default_timeout_changes_no_socket(wrap: Wrap, ends, timeout_s: float) -> None:
    client, _ = ends
    client.set_inheritable(True)
    socket.setdefaulttimeout(timeout_s)
    try:
        wrap(client.fileno()).getpeername()
        with duplicate_socket(client.fileno()) as duplicate:
            assert not os.get_inheritable(duplicate.fileno())
    finally:
        socket.setdefaulttimeout(None)
    assert os.get_blocking(client.fileno())
    assert client.get_inheritable()


def test_ctrl_c_never_closes_a_borrowed_socket(wrap: Wrap, ends) -> None:
    client, accepted = ends
    points = 0
    for point in at_each_point(lambda: wrap(client.fileno()).getpeername(), package=zmesh.base.system):
        points += 1
        assert client.getpeername() == accepted.getsockname(), point
    gc.collect()
    assert points
    assert client.getpeername() == accepted.getsockname()


def test_a_duplicate_closes_only_its_own_descriptor(ends) -> None:
    client, accepted = ends
    for duplicate in (duplicate_socket(client.fileno()), OwnedCSocket(os.dup(client.fileno()))):
        with duplicate:
            descriptor = duplicate.fileno()
        duplicate.close()
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)
        assert client.getpeername() == accepted.getsockname()


def test_a_locked_file_is_refused_and_stays_locked(wrap: Wrap, tmp_path: Path) -> None:
    """Closing a duplicate would release the lock, which is of the kind that SQLite takes."""
    with open(tmp_path / "locked", "wb") as file:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        for call in (wrap, duplicate_socket):
            with pytest.raises(OSError, match="non-socket"):
                call(file.fileno())
            with pytest.raises(OSError, match="Bad file descriptor"):
                call(-1)
        probe = "import os, sys; os.lockf(os.open(sys.argv[1], os.O_WRONLY), os.F_TLOCK, 0)"
        other = subprocess.run([sys.executable, "-S", "-c", probe, file.name], capture_output=True, check=False)
        assert b"BlockingIOError" in other.stderr
