"""Workers that take long: ``work_s``, and replies that come after it. The clock is simulated."""

from __future__ import annotations

import pytest

from zmesh.patterns import Limits, Pulse
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import (
    CLIENTS,
    WORKERS,
    ParanoidPirateCodec,
    ParanoidPirateMachine,
    WorkerCommand,
    WorkerMessage,
)
from zmesh.patterns.paranoid_pirate.queue_machine import MAX_OVERDUE_WORKERS

PULSE = Pulse(heartbeat_s=1.0, silence_s=100_000.0)
every_protocol = pytest.mark.parametrize("version", [0, 1, 2], ids=["ParanoidPirate", "Majordomo1", "Majordomo2"])


class Pool:
    """A queue or broker without sockets, with one client. Each worker's name is one letter."""

    def __init__(self, version: int, workers: str, pulse: Pulse = PULSE, **limits) -> None:
        self.now = 0.0
        self.begun: list[str] = []
        self.disconnected: list[str] = []
        self.replies: list[bytes] = []
        if version:
            self.queue = MajordomoBrokerMachine(pulse, Limits(**limits))
            self._codec = MajordomoCodec(version)
            self._socket = WORKERS
            self._envelope = [b"", b"MDPC01", b"s"] if version == 1 else [b"MDPC02", b"\x01", b"s"]
        else:
            self.queue = ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), pulse, Limits(**limits))
            self._codec = ParanoidPirateCodec(WorkerCommand.REQUEST)
            self._socket = CLIENTS
            self._envelope = [b""]
        self.queue.start(0.0)
        for worker in workers:
            self.register(worker)
        self.request()

    def register(self, worker: str) -> None:
        self._tell(worker, WorkerMessage(WorkerCommand.READY, body=[b"s"]))

    def request(self) -> None:
        self._perform(self.queue.receive(self.now, self._socket, [b"client", *self._envelope, b"request"]))

    def reply(self, worker: str, command: WorkerCommand = WorkerCommand.REPLY) -> None:
        self._tell(worker, WorkerMessage(command, [b"client"], [worker.encode()]))

    def heartbeat(self, worker: str) -> None:
        self._tell(worker, WorkerMessage(WorkerCommand.HEARTBEAT))

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self._perform(self.queue.handle_timeout(self.now))

    def _tell(self, worker: str, message: WorkerMessage) -> None:
        self._perform(self.queue.receive(self.now, WORKERS, [worker.encode(), *self._codec.encode(message)]))

    def _perform(self, effects) -> None:
        for effect in effects:
            receiver, *frames = effect.frames
            if receiver == b"client":
                self.replies.append(frames[-1])
            elif self._codec.decode(frames).command is WorkerCommand.REQUEST:
                self.begun.append(receiver.decode())
            elif self._codec.decode(frames).command is WorkerCommand.DISCONNECT:
                self.disconnected.append(receiver.decode())


@every_protocol
@pytest.mark.parametrize(("work_s", "begun"), [(33, "a"), (599, "a"), (600, "ab")])
def test_by_default_a_request_is_reassigned_after_ten_minutes(version, work_s, begun):
    pool = Pool(version, "ab")
    pool.wait(work_s)
    pool.reply("a")
    assert (pool.begun, pool.replies) == (list(begun), [b"a"])


@every_protocol
@pytest.mark.parametrize("order", ["abc", "bac", "cba"])
def test_only_the_first_reply_counts_and_every_worker_is_used_again(version, order):
    pool = Pool(version, "abc", work_s=5.0)
    pool.wait(12)
    for worker in order:
        pool.heartbeat(worker)
        pool.reply(worker)
    assert pool.replies == [order[0].encode()]
    for _ in order:
        pool.request()
    assert (pool.begun, pool.disconnected) == ([*"abc", *order], [])
    assert pool.queue.statistics().requests_dropped == 0


@every_protocol
@pytest.mark.parametrize("tries", [1, 3])
@pytest.mark.parametrize("work_s", [6, 30, 300])
def test_the_late_reply_of_the_only_worker_arrives_and_nothing_is_repeated(version, work_s, tries):
    pool = Pool(version, "a", work_s=5.0, tries=tries)
    pool.wait(work_s)
    pool.reply("a")
    assert (pool.begun, pool.replies) == (["a"], [b"a"])
    assert (pool.queue.statistics().workers, pool.queue.statistics().waiting) == (1, 0)


@every_protocol
def test_the_reply_of_a_worker_whose_heartbeats_had_stopped_counts(version):
    pool = Pool(version, "a", Pulse(1.0, 3.0))
    pool.wait(4)
    pool.heartbeat("a")
    pool.wait(4)
    assert pool.queue.statistics().workers_lost == 1
    pool.reply("a")
    assert (pool.begun, pool.replies) == (["a"], [b"a"])


@every_protocol
def test_an_answered_request_is_not_repeated_when_its_second_worker_hangs(version):
    pool = Pool(version, "ab", work_s=5.0)
    pool.wait(6)
    pool.reply("a")
    pool.wait(20)
    assert pool.begun == ["a", "b"]
    assert pool.queue.statistics().requests_dropped == 0


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_the_parts_of_two_workers_are_never_mixed(order):
    pool = Pool(2, "ab", work_s=5.0)
    pool.wait(6)
    for worker in order * 2:
        pool.reply(worker, WorkerCommand.PARTIAL)
    for worker in reversed(order):
        pool.reply(worker)
    assert pool.replies == [order[0].encode()] * 3


def test_a_stream_continues_after_pauses_of_more_than_work_s():
    pool = Pool(2, "ab", work_s=5.0)
    for _ in range(2):
        pool.reply("a", WorkerCommand.PARTIAL)
        pool.wait(6)
    pool.reply("a")
    assert (pool.begun, pool.replies) == (["a"], [b"a"] * 3)


@every_protocol
def test_a_reply_that_the_driver_has_dropped_is_not_awaited(version):
    pool = Pool(version, "ab")
    pool.queue.dropped_oversized(WORKERS, b"a")
    pool.heartbeat("a")
    pool.wait(1)
    pool.reply("b")
    assert pool.replies == [b"b"]


def test_only_the_latest_overdue_workers_are_remembered():
    pool = Pool(0, "a", work_s=0.5, tries=1)
    for number in range(MAX_OVERDUE_WORKERS):
        pool.register(str(number))
        pool.request()
    pool.wait(1)
    pool.reply("a")
    pool.reply("0")
    assert pool.replies == [b"0"]
