"""Patterns follow the file system: key files that come and go, and what lies at an ipc path."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from tests.patterns.peers import PATIENCE_MS, end, raw_socket, start
from zmesh.errors import AddressInUse, ConfigurationError, UsageError
from zmesh.patterns import Certificate, FreelanceServer, IronhouseDoor, SnailPublisher
from zmesh.patterns.ironhouse import AllowedKeys

SERVER, ANN, BOB = (Certificate.generate() for _ in range(3))

LISTENER = """
import sys, threading, zmq
socket = zmq.Context().socket(zmq.REP)
socket.bind(sys.argv[1])
print("listening", flush=True)
threading.Event().wait()
"""


@pytest.fixture
def short_path() -> Iterator[Path]:
    """A directory whose path leaves room for the name of a Unix socket."""
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory)


# -- key files ---------------------------------------------------------------------------------------------------------


def test_key_files_apply_from_the_moment_they_come_or_go(tmp_path: Path) -> None:
    ANN.save(tmp_path, "ann")
    os.utime(tmp_path, (0, 0))  # so long ago that the directory's timestamp counts
    keys = AllowedKeys(tmp_path)
    assert (keys.get(ANN.public), keys.get(BOB.public)) == ("ann", None)
    BOB.save(tmp_path, "bob")
    (tmp_path / "ann.key").unlink()  # her secret twin admits nobody
    assert (keys.get(ANN.public), keys.get(BOB.public)) == (None, "bob")
    assert keys.take_revoked() == {ANN.public}
    assert keys.take_revoked() == set()


def test_a_renamed_file_revokes_nothing_and_an_overwritten_one_does(tmp_path: Path) -> None:
    ANN.save(tmp_path, "ann")
    keys = AllowedKeys(tmp_path)
    file = (tmp_path / "ann.key").rename(tmp_path / "anna.key")
    assert keys.take_revoked() == set()
    assert keys.get(ANN.public) == "anna"
    file.write_bytes(file.read_bytes().replace(ANN.public, BOB.public) + b"\n")
    assert keys.take_revoked() == {ANN.public}
    assert keys.get(BOB.public) == "anna"


def test_a_damaged_file_is_reported_once_and_affects_nobody_else(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ANN.save(tmp_path, "ann")
    keys = AllowedKeys(tmp_path)
    (tmp_path / "bob.key").write_text("half written", encoding="utf-8")
    for _ in range(2):
        assert keys.take_revoked() == set()
    assert keys.get(ANN.public) == "ann"
    assert caplog.text.count("bob.key' admits nobody") == 1


def test_a_removed_directory_admits_nobody_until_it_is_back(tmp_path: Path) -> None:
    friends = tmp_path / "friends"
    friends.mkdir()
    ANN.save(friends, "ann")
    keys = AllowedKeys(friends)
    friends.rename(tmp_path / "away")
    assert keys.get(ANN.public) is None
    (tmp_path / "away").rename(friends)
    assert keys.get(ANN.public) == "ann"


def test_allow_and_deny_override_the_directory(tmp_path: Path) -> None:
    ANN.save(tmp_path, "ann")
    BOB.save(tmp_path, "bob")
    keys = AllowedKeys(tmp_path)
    keys.amend(ANN.public, None)
    keys.amend(BOB.public, "Bob")
    (tmp_path / "bob.key").unlink()
    assert keys.take_revoked() == set()
    assert (keys.get(ANN.public), keys.get(BOB.public)) == (None, "Bob")


def test_a_coroutine_function_cannot_decide() -> None:
    async def decide(visitor: object) -> None:
        return None

    with zmq.Context() as context, pytest.raises(UsageError, match="decide must be a plain function"):
        IronhouseDoor(context, {}, decide=decide)


@pytest.mark.parametrize("transport", ["tcp", "ipc"])
def test_a_subscriber_loses_its_connection_with_its_key_file(transport: str, short_path: Path) -> None:
    endpoint = "tcp://127.0.0.1:*" if transport == "tcp" else f"ipc://{short_path}/feed"
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        stack.enter_context(IronhouseDoor(context, short_path))
        publisher = stack.enter_context(SnailPublisher(endpoint, options=SERVER.ironhouse_options(), context=context))
        unrelated = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        visitor = stack.enter_context(socket.create_connection(unrelated.getsockname()))
        accepted = stack.enter_context(unrelated.accept()[0])
        subscribers = {}
        for name, certificate in (("ann", ANN), ("bob", BOB)):
            certificate.save(short_path, name)
            subscriber = subscribers[name] = stack.enter_context(raw_socket(zmq.SUB))
            for option, value in certificate.client_options(SERVER.public).items():
                subscriber.set(option, value)
            subscriber.subscribe(b"")
            subscriber.connect(publisher.endpoint())
            while not subscriber.poll(10):
                publisher.publish(b"before")
        monitor = stack.enter_context(subscribers["ann"].get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH))
        stack.callback(subscribers["ann"].disable_monitor)
        monitor.set(zmq.RCVTIMEO, PATIENCE_MS)

        (short_path / "ann.key").unlink()
        recv_monitor_message(monitor)  # she was disconnected, came back, and was refused
        while not subscribers["bob"].poll(10) or subscribers["bob"].recv_multipart()[0] != b"after":
            publisher.publish(b"after")
        while subscribers["ann"].poll(0):
            assert subscribers["ann"].recv_multipart()[0] == b"before"
        accepted.send(b"untouched")
        assert visitor.recv(100) == b"untouched"


# -- ipc paths ---------------------------------------------------------------------------------------------------------


def test_a_file_at_the_path_is_replaced_only_if_it_is_empty(short_path: Path) -> None:
    file = short_path / "notes"
    file.write_bytes(b"precious")
    with pytest.raises(ConfigurationError, match="exists and is no socket"):
        FreelanceServer(f"ipc://{file}")
    assert file.read_bytes() == b"precious"
    file.write_bytes(b"")
    FreelanceServer(f"ipc://{file}").close()


def test_a_server_can_restart_at_once_within_one_context(short_path: Path) -> None:
    with zmq.Context() as context:
        for _ in range(5):
            FreelanceServer(f"ipc://{short_path}/server", context=context).close()


def test_one_of_several_servers_that_start_together_gets_the_path(short_path: Path) -> None:
    with ThreadPoolExecutor(3) as threads:
        attempts = [threads.submit(FreelanceServer, f"ipc://{short_path}/server") for _ in range(3)]
    for attempt in attempts:
        if attempt.exception() is None:
            attempt.result().close()
    assert [type(attempt.exception()) for attempt in attempts].count(AddressInUse) == 2


def test_a_server_in_another_process_keeps_its_path_until_it_is_killed(short_path: Path) -> None:
    endpoint = f"ipc://{short_path}/server"
    FreelanceServer(endpoint).close()
    other = start(LISTENER, endpoint)
    try:
        assert other.stdout is not None
        assert other.stdout.readline() == "listening\n"
        with pytest.raises(AddressInUse):
            FreelanceServer(endpoint)
    finally:
        end(other)
    FreelanceServer(endpoint).close()
