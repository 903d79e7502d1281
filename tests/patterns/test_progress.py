"""A message in transit postpones the deadlines that wait for it, and no others."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import pytest

from zmesh.base.system import TcpCounters, tcp_counters
from zmesh.patterns import Limits, Pulse
from zmesh.patterns.clone.client_machine import CloneClientMachine
from zmesh.patterns.clone.messages import KTHXBAI, Update, change_socket, encode_update, snapshot_socket, update_socket
from zmesh.patterns.freelance import PONG, FreelanceClientMachine
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import NumberedSubscriberMachine, SeveralPublishersMachine
from zmesh.patterns.lazy_pirate import LazyPirateMachine
from zmesh.patterns.machine.connections.traffic import MIN_PROGRESS_BYTES, TrafficMeter
from zmesh.patterns.machine.protocol import (
    DeliverItem,
    PatternMachine,
    Progress,
    ReopenSocket,
    ReportError,
    SendMessage,
)
from zmesh.patterns.paranoid_pirate import ParanoidPirateCodec, ParanoidPirateMachine, WorkerCommand, WorkerMachine
from zmesh.patterns.shared_client import SharedClientMachine
from zmesh.patterns.transfer import TransferClientMachine, TransferServerMachine

STEP_S = 0.25
LARGE = bytes(1_000_000)


def run(machine: PatternMachine[Any], start: float, end: float, progress: Progress | None = None) -> list[Any]:
    """The effects of the deadlines after ``start`` and up to ``end``, with this progress before each step."""
    effects: list[Any] = []
    for step in range(1, round((end - start) / STEP_S) + 1):
        now = start + step * STEP_S
        if progress is not None:
            machine.progress(now, progress)
        deadline = machine.next_deadline()
        if deadline is not None and deadline <= now:
            effects += machine.handle_timeout(now)
    return effects


def gives_up(effects: Iterable[Any]) -> bool:
    return any(isinstance(effect, ReopenSocket | ReportError) for effect in effects)


def started(machine: Any, *call: Any) -> Any:
    machine.start(0.0)
    if call:
        getattr(machine, call[0])(0.0, *call[1:])
    return machine


def freelance_client(**settings: Any) -> FreelanceClientMachine:
    client = started(FreelanceClientMachine(["server"], tries=1, **settings))
    client.receive(0.0, "server", [PONG])
    return client


def following_clone_client() -> CloneClientMachine:
    client = started(CloneClientMachine(1, bytes(16), random=Random(0)))
    client.receive(0.0, snapshot_socket(0), encode_update(Update(KTHXBAI)))
    return client


def listening_subscriber() -> tuple[NumberedPublisherMachine, NumberedSubscriberMachine, Callable[..., list[Any]]]:
    """The function passes the subscriber's effects to the publisher and back, and returns what they deliver."""
    publisher = NumberedPublisherMachine(7)
    subscriber = NumberedSubscriberMachine([b""], bytes(16))

    def exchange(now: float, effects: Iterable[Any]) -> list[Any]:
        items = []
        for effect in effects:
            if isinstance(effect, DeliverItem):
                items.append(effect.item)
                continue
            for answer in publisher.receive(now, "subscribers", effect.frames):
                items += exchange(now, subscriber.receive(now, "publisher", answer.frames))
        return items

    exchange(0.0, subscriber.start(0.0))
    return publisher, subscriber, exchange


def asking(client: Any) -> Any:
    client.request(0.0, 1, [LARGE])
    return client


# By name: a machine that waits, its socket, and after how long it gives up without progress.
WAITING: dict[str, tuple[Callable[[], PatternMachine[Any]], str, float]] = {
    "lazy pirate": (lambda: asking(LazyPirateMachine(tries=1)), "server", 2.5),
    "shared client": (lambda: asking(SharedClientMachine(tries=1)), "server", 2.5),
    "freelance": (lambda: asking(freelance_client()), "server", 2.5),
    "worker": (lambda: started(WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), Random(0))), "queue", 3.0),
    "transfer": (lambda: started(TransferClientMachine(tries=1), "fetch", b"file", 0), "server", 2.5),
    "subscriber": (lambda: listening_subscriber()[1], "publisher", 3.0),
    "several publishers": (lambda: SeveralPublishersMachine({"one": listening_subscriber()[1]}), "one", 3.0),
    "clone": (following_clone_client, update_socket(0), 3.0),
}


@pytest.mark.parametrize("name", WAITING)
def test_a_deadline_counts_from_the_last_byte_that_has_arrived(name: str) -> None:
    make, socket_name, limit_s = WAITING[name]
    machine = make()
    assert not gives_up(run(machine, 0.0, 20.0, Progress(socket_name, 50_000, 0)))
    assert not gives_up(run(machine, 20.0, 20.0 + limit_s - STEP_S))
    assert gives_up(run(machine, 20.0 + limit_s - STEP_S, 20.0 + limit_s))


@pytest.mark.parametrize("name", ["shared client", "freelance"])
def test_the_uploads_of_later_requests_do_not_postpone_a_timeout(name: str) -> None:
    client = WAITING[name][0]()
    upload = Progress("server", 0, 50_000)  # the first request takes 5 s
    client.request(0.0, 2, [bytes(10 * len(LARGE))])
    assert not gives_up(run(client, 0.0, 7.25, upload))
    assert [each.call_id for each in run(client, 7.25, 20.0, upload) if isinstance(each, ReportError)] == [1]


@pytest.mark.parametrize("name", ["shared client", "freelance"])
def test_the_replies_to_later_requests_do_not_postpone_a_timeout(name: str) -> None:
    client = WAITING[name][0]()
    (later,) = client.request(0.25, 2, [b"later"])
    client.receive(0.5, "server", later.frames)
    effects = run(client, 0.5, 2.5, Progress("server", 50_000, 0))
    assert [each.call_id for each in effects if isinstance(each, ReportError)] == [1]


def test_a_request_is_not_kept_waiting_by_the_other_server_of_a_pair() -> None:
    client = asking(LazyPirateMachine(tries=1, servers=["primary", "backup"]))
    assert gives_up(run(client, 0.0, 2.5, Progress("backup", 50_000, 0)))


def test_a_worker_has_all_of_its_time_after_the_request_has_reached_it() -> None:
    queue = started(ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), Pulse(), Limits(work_s=10.0)))
    queue.receive(0.0, "workers", [b"worker", ParanoidPirateCodec.READY])
    assert queue.metered_peers("workers") == {b"worker": False}
    queue.receive(0.0, "clients", [b"client", b"", LARGE])
    assert queue.metered_peers("workers") == {b"worker": True}
    for second in range(20):  # its heartbeats do not show that it can send any while it works
        run(queue, second, second + 1, Progress("workers", 0, 50_000, b"worker"))
        queue.receive(second + 1, "workers", [b"worker", ParanoidPirateCodec.HEARTBEAT])
    run(queue, 20.0, 29.0)
    assert queue.statistics().workers == 1
    run(queue, 29.0, 30.0)
    assert queue.statistics().workers == 0


def test_a_transfer_is_not_idle_while_its_window_is_in_transit() -> None:
    server = TransferServerMachine(idle_s=10.0)
    (fetch,) = TransferClientMachine().fetch(0.0, b"file", 0)
    (request,) = server.receive(0.0, "clients", [b"client", *fetch.frames])
    server.reply(0.0, request.item, bytes(8 * 1024 * 1024))
    run(server, 0.0, 30.0, Progress("clients", 0, 50_000, b"client"))
    assert server.metered_peers("clients") == {b"client": True}
    run(server, 30.0, 40.0)
    assert not server.metered_peers("clients")


def test_a_subscriber_repeats_a_query_only_after_a_minute_while_its_answer_may_be_in_transit() -> None:
    publisher, subscriber, _ = listening_subscriber()
    publisher.publish(0.0, b"topic", [LARGE])
    (second,) = publisher.publish(0.0, b"topic", [b"second"])
    subscriber.receive(0.0, "publisher", second.frames)
    arriving = Progress("publisher", 50_000, 0)
    assert len(run(subscriber, 0.0, 60.0, arriving)) == 1
    assert len(run(subscriber, 60.0, 61.0, arriving)) == 1


def test_a_clone_client_does_not_repeat_a_change_that_is_in_transit() -> None:
    client = following_clone_client()
    client.change(0.0, 1, Update(b"key", 0, b"uuid", b"", LARGE))
    assert run(client, 0.0, 20.0, Progress(change_socket(0), 0, 50_000)) == []
    arriving = Progress(update_socket(0), 50_000, 0)
    assert run(client, 20.0, 120.0, arriving) == []
    assert {type(effect) for effect in run(client, 120.0, 130.0, arriving)} == {SendMessage, ReportError}


# -- the kernel's counters ---------------------------------------------------------------------------------------------


def test_a_meter_counts_large_messages_on_its_own_connection_only() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as near:
        far, _ = listener.accept()
        meter = TrafficMeter(far.fileno())
        with far:
            for size, expected in ((MIN_PROGRESS_BYTES - 1, 0), (MIN_PROGRESS_BYTES, MIN_PROGRESS_BYTES)):
                near.sendall(bytes(size))
                far.recv(size, socket.MSG_WAITALL)
                assert meter.sample() == (expected, 0)
        assert meter.sample() == (0, 0)
        with socket.create_connection(listener.getsockname()) as other, listener.accept()[0] as accepted:
            accepted.sendall(bytes(10_000))
            other.recv(10_000, socket.MSG_WAITALL)  # it has the descriptor that ``far`` had
            assert meter.sample() == (0, 0)


class MacSocket:
    """Stands in for a socket of macOS, with the structure of netinet/tcp.h."""

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        words = [0, 0, 0, 1448, 0, 0, 0, 5000, 0, 0, 0, 0, 0]  # maxseg and snd_sbbytes
        return struct.pack("=4B13I7Q", 4, 0, 0, 0, *words, 90, 9000, 1000, 70, 7000, 0, 1)


def test_the_counters_of_macos_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "TCP_CONNECTION_INFO", 0x106, raising=False)
    assert tcp_counters(MacSocket()) == TcpCounters(7000, 8000, has_send_queue=True, has_unacknowledged=True)


def test_a_system_without_counters_has_no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(socket, "TCP_INFO")
    with socket.socket() as connection:
        assert tcp_counters(connection) is None
