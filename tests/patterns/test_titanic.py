"""Titanic: the protocol of 9/TSP, and stored requests that are answered although servers are killed and disks fail."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, raw_socket, start
from tests.patterns.simulated import PatternProcess
from zmesh.errors import JournalError, PeerError, RequestTimeout
from zmesh.patterns import (
    AsyncMajordomoBroker,
    AsyncMajordomoWorker,
    AsyncTitanicClient,
    AsyncTitanicServer,
    MajordomoBroker,
    MajordomoWorker,
    Pulse,
    TitanicClient,
    TitanicServer,
)
from zmesh.patterns.lazy_pirate import SERVER
from zmesh.patterns.machine.protocol import ConnectionHealth, DeliverItem, Effect, Frames, SendMessage
from zmesh.patterns.majordomo import WORK_TIME, MajordomoBrokerMachine, MajordomoClientMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import QUEUE, WORKERS, Limits, WorkerMachine
from zmesh.patterns.titanic import (
    ERROR,
    OK,
    PENDING,
    SPARE_BYTES,
    UNKNOWN,
    DiskJob,
    JobKind,
    TitanicMachine,
    TitanicStore,
)
from zmesh.testing import Draw, Host, Settings, Subject, World, assert_holds, draw_scenario, run_trial

FAST = Pulse(heartbeat_s=0.1, silence_s=1.0)
ID = b"0123456789abcdef0123456789abcdef"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[TitanicStore]:
    opened = TitanicStore(tmp_path / "titanic.db", max_file_bytes=10**6, keep_s=1000.0)
    yield opened
    opened.close()


class Talk:
    """A Titanic and its disk, without sockets. ``broker`` has what it sent, except what all workers send."""

    def __init__(self, store: TitanicStore, new_id: Callable[[], bytes] = lambda: ID) -> None:
        self._store = store
        self.machine = TitanicMachine(new_id, random.Random(1), callers=1, work_s=30.0, retry_s=5.0)
        self.broker: list[tuple[str, list[bytes]]] = []
        self.open()

    def open(self) -> None:
        self.machine.restore(self._store.unanswered())
        self._perform(0.0, self.machine.start(0.0))

    def _perform(self, now: float, effects: list[Effect[DiskJob]]) -> None:
        for effect in effects:
            if (
                isinstance(effect, SendMessage)
                and effect.frames[1] == b"MDPW01"
                and effect.frames[2] in (b"\x01", b"\x04", b"\x05")
            ):
                continue
            if isinstance(effect, SendMessage):
                self.broker.append((effect.socket, list(effect.frames)))
            elif isinstance(effect, DeliverItem):
                self._perform(now, self.machine.finish_job(now, effect.item, *self._store.do(effect.item)))

    def ask(self, service: str, *body: bytes) -> list[bytes]:
        """The body of a service's reply."""
        request = [b"", b"MDPW01", b"\x02", b"C", b"", *body]
        self._perform(0.1, self.machine.receive(0.1, service, request))
        replies = [frames for socket, frames in self.broker if socket == service]
        self.broker = [sent for sent in self.broker if sent[0] != service]
        assert replies[0][:5] == [b"", b"MDPW01", b"\x03", b"C", b""]
        return replies[0][5:]

    def answer(self, service: bytes, *body: bytes, now: float = 0.2) -> None:
        """Answer the caller's last request as the broker would."""
        self._perform(now, self.machine.receive(now, "caller 0", [b"", b"MDPC01", service, *body]))

    def wait_until(self, now: float) -> None:
        self._perform(now, self.machine.handle_timeout(now))

    def asked(self) -> list[bytes]:
        """What the caller has requested since the last call of this: service and body."""
        frames = [frames for _, frames in self.broker]
        self.broker = []
        assert len(frames) == 1
        assert frames[0][:2] == [b"", b"MDPC01"]
        return frames[0][2:]


# -- the specification -------------------------------------------------------------------------------------------------


def test_a_request_is_stored_done_fetched_twice_and_closed(store: TitanicStore) -> None:
    talk = Talk(store)
    assert talk.ask("titanic.request", b"echo", b"x", b"y") == [OK, ID]
    assert talk.ask("titanic.reply", ID) == [PENDING]
    assert talk.asked() == [b"mmi.service", b"echo"]
    talk.answer(b"mmi.service", b"200")
    assert talk.asked() == [b"echo", b"x", b"y"]
    talk.answer(b"echo", b"1", b"2")
    for _ in range(2):
        assert talk.ask("titanic.reply", ID) == [OK, b"1", b"2"]
    for _ in range(2):
        assert talk.ask("titanic.close", ID) == [OK]
    assert talk.ask("titanic.reply", ID) == [UNKNOWN]


@pytest.mark.parametrize(
    ("service", "body"),
    [
        ("titanic.request", [b"echo"]),
        ("titanic.request", [b"", b"x"]),
        ("titanic.reply", [b"short"]),
        ("titanic.reply", [ID, b"more"]),
        ("titanic.reply", [ID]),
        ("titanic.close", [b"-" * 32]),
    ],
)
def test_garbage_and_unknown_ids_are_answered_with_400(store: TitanicStore, service: str, body: list[bytes]) -> None:
    assert Talk(store).ask(service, *body) == [UNKNOWN]


def test_a_missing_or_silent_service_is_tried_again_later(store: TitanicStore) -> None:
    talk = Talk(store)
    talk.ask("titanic.request", b"echo", b"x")
    assert talk.asked() == [b"mmi.service", b"echo"]
    talk.answer(b"mmi.service", b"404")
    talk.wait_until(5.1)
    assert talk.broker == []
    talk.wait_until(5.3)
    assert talk.asked() == [b"mmi.service", b"echo"]
    talk.answer(b"mmi.service", b"501")  # a broker without 8/MMI: the request is sent all the same
    assert talk.asked() == [b"echo", b"x"]
    talk.wait_until(40.0)  # no answer
    talk.wait_until(46.0)
    assert talk.asked() == [b"mmi.service", b"echo"]


def overdue_request(store: TitanicStore) -> Talk:
    """Return a Titanic that has asked the broker about its request at 31 s."""
    talk = Talk(store)
    talk.ask("titanic.request", b"echo", b"x")
    talk.answer(b"mmi.service", b"200")
    talk.broker.clear()
    talk.wait_until(31.0)
    assert talk.asked() == [b"mmi.zmesh.work-time", b"echo"]
    return talk


@pytest.mark.parametrize(
    ("status", "losses"), [([b"200", b"30000"], 1), ([b"404"], 0), ([b"501"], 1), ([b"200", b"soon"], 1), ([], 0)]
)
def test_a_request_is_repeated_unless_the_broker_says_that_its_worker_has_time_left(store, status, losses) -> None:
    talk = overdue_request(store)
    if status:
        talk.answer(b"mmi.zmesh.work-time", *status, now=31.0)
    else:
        talk.wait_until(36.0)
    talk.wait_until(41.0)
    assert talk.asked() == [b"mmi.service", b"echo"]
    assert talk.machine.losses.total == losses


def test_a_worker_has_the_rest_of_its_time(store: TitanicStore) -> None:
    talk = overdue_request(store)
    talk.answer(b"mmi.zmesh.work-time", b"200", b"10000", now=31.0)
    talk.wait_until(50.9)
    assert talk.broker == []
    talk.wait_until(51.0)
    assert talk.asked() == [b"mmi.zmesh.work-time", b"echo"]


def test_the_brokers_answer_about_a_finished_request_is_ignored(store: TitanicStore) -> None:
    talk = overdue_request(store)
    talk.answer(b"echo", b"first", now=31.0)
    talk.ask("titanic.close", ID)
    talk.ask("titanic.request", b"echo", b"y")
    talk.answer(b"mmi.zmesh.work-time", b"404")
    talk.answer(b"echo", b"second")
    assert talk.ask("titanic.reply", ID) == [OK, b"second"]


def test_closed_requests_are_skipped_and_services_take_turns(store: TitanicStore) -> None:
    talk = Talk(store, (bytes([letter]) * 32 for letter in b"abcdef").__next__)
    for service in (b"echo", b"echo", b"echo", b"echo", b"other"):
        talk.ask("titanic.request", service, b"x")
    talk.ask("titanic.close", b"b" * 32)
    done = []
    while talk.broker:
        service, *_ = talk.asked()
        done += [service] if service != b"mmi.service" else []
        talk.answer(service, b"200")
    assert done == [b"echo", b"echo", b"other", b"echo"]


def test_unanswered_requests_are_sent_again_after_a_restart(store: TitanicStore) -> None:
    talk = Talk(store)
    talk.ask("titanic.request", b"echo", b"x")
    assert Talk(store).asked() == [b"mmi.service", b"echo"]


def test_a_server_that_is_opened_again_does_not_wait_for_answers_to_its_old_sockets(store: TitanicStore) -> None:
    talk = Talk(store)
    talk.ask("titanic.request", b"echo", b"x")
    assert talk.asked() == [b"mmi.service", b"echo"]
    talk.open()
    assert talk.asked() == [b"mmi.service", b"echo"]


# -- the disk ----------------------------------------------------------------------------------------------------------


def test_a_small_disk_keeps_room_for_deleting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = SPARE_BYTES + 100_000
    monkeypatch.setattr("zmesh.patterns.titanic.shutil.disk_usage", lambda _: SimpleNamespace(free=free))
    store = TitanicStore(tmp_path / "titanic.db", max_file_bytes=10**9, keep_s=1000.0)
    assert store.do(DiskJob(JobKind.SAVE_REQUEST, ID, [b"echo", b"x" * 200_000]))[0].startswith(ERROR + b" ")
    assert store.do(DiskJob(JobKind.SAVE_REQUEST, ID, [b"echo", b"x" * 20_000]))[0] == OK
    store.close()


def test_a_full_disk_is_reported_until_something_is_deleted(tmp_path: Path) -> None:
    store = TitanicStore(tmp_path / "titanic.db", max_file_bytes=100_000, keep_s=1000.0)
    ids: list[bytes] = []
    while True:
        job = DiskJob(JobKind.SAVE_REQUEST, b"%032d" % len(ids), [b"echo", b"x" * 10_000])
        status, _ = store.do(job)
        if status != OK:
            break
        ids.append(job.request_id)
    assert status.startswith(ERROR + b" ")
    assert len(ids) > 3
    assert [request_id for request_id, _ in store.unanswered()] == ids
    for request_id in ids[:2]:
        assert store.do(DiskJob(JobKind.DELETE, request_id))[0] == OK
    assert store.do(job)[0] == OK
    store.close()


def test_the_file_belongs_to_one_process_and_must_be_a_titanic_file(tmp_path: Path) -> None:
    path = tmp_path / "titanic.db"
    store = TitanicStore(path, max_file_bytes=10**6, keep_s=1000.0)
    with pytest.raises(JournalError, match="another Titanic"):
        TitanicStore(path, max_file_bytes=10**6, keep_s=1000.0)
    store.close()
    with pytest.raises(JournalError, match="cannot be opened"):
        TitanicStore(tmp_path / "missing" / "titanic.db", max_file_bytes=10**6, keep_s=1000.0)
    (tmp_path / "text").write_text("no database " * 100, encoding="utf-8")
    with pytest.raises(JournalError, match="cannot use the database"):
        TitanicStore(tmp_path / "text", max_file_bytes=10**6, keep_s=1000.0)


def test_old_requests_are_deleted(tmp_path: Path) -> None:
    store = TitanicStore(tmp_path / "titanic.db", max_file_bytes=10**6, keep_s=0.0)
    store.do(DiskJob(JobKind.SAVE_REQUEST, ID, [b"echo", b"x"]))
    store.do(DiskJob(JobKind.DELETE_OLD))
    assert store.unanswered() == []
    store.close()


def test_setting_the_clock_deletes_no_request(store: TitanicStore, monkeypatch: pytest.MonkeyPatch) -> None:
    store.do(DiskJob(JobKind.SAVE_REQUEST, ID, [b"echo", b"x"]))
    tomorrow_ns = time.time_ns() + 86_400 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: tomorrow_ns)
    monkeypatch.setattr(time, "time", lambda: tomorrow_ns / 1e9)
    store.do(DiskJob(JobKind.DELETE_OLD))
    assert len(store.unanswered()) == 1


def test_expired_requests_for_an_absent_service_are_forgotten(tmp_path: Path) -> None:
    with closing(TitanicStore(tmp_path / "titanic.db", max_file_bytes=10**6, keep_s=0.0)) as store:
        ids = (b"%032d" % number for number in itertools.count())
        talk = Talk(store, lambda: next(ids))
        for _ in range(3):
            talk.ask("titanic.request", b"absent", b"x")
        assert talk.asked() == [b"mmi.service", b"absent"]
        talk.wait_until(0.15)
        talk.answer(b"mmi.service", b"404")
        talk.wait_until(6.0)
        assert talk.broker == []
        assert talk.machine.losses.total == 3


def test_a_reply_that_does_not_fit_on_the_disk_is_reported(store: TitanicStore, caplog) -> None:
    talk = Talk(store)
    talk.ask("titanic.request", b"echo", b"x")
    talk.answer(b"mmi.service", b"200")
    talk.answer(b"echo", bytes(2 * 10**6))
    talk.machine.losses.flush()
    assert "raise max_file_bytes=" in caplog.text
    assert talk.ask("titanic.reply", ID) == [PENDING]


# -- real sockets and processes ----------------------------------------------------------------------------------------


def test_all_parts_on_one_event_loop(tmp_path: Path) -> None:
    async def main() -> None:
        async with (
            AsyncMajordomoBroker("tcp://127.0.0.1:*", pulse=FAST) as broker,
            AsyncTitanicServer(broker.endpoint(), tmp_path / "t.db", retry_s=0.1, pulse=FAST),
            AsyncTitanicClient(broker.endpoint(), timeout_s=20.0) as client,
        ):
            request_id = await client.submit("shout", b"hello")
            with pytest.raises(RequestTimeout):
                await client.wait(request_id, 0.0)

            async def shout(frames: list[bytes]) -> bytes:
                return frames[0].upper()

            async with AsyncMajordomoWorker(broker.endpoint(), "shout", pulse=FAST) as worker:
                serving = asyncio.create_task(worker.serve(shout))
                assert await client.wait(request_id, 20.0) == [b"HELLO"]
                serving.cancel()
            await client.forget(request_id)
            with pytest.raises(PeerError, match="400"):
                await client.fetch(request_id)

    asyncio.run(main())


SERVER_PROGRAM = """
import sys
from zmesh.patterns import Pulse, TitanicServer
with TitanicServer(sys.argv[1], sys.argv[2], retry_s=0.2, work_s=2.0, pulse=Pulse(0.1, 1.0)) as server:
    server.run()
"""


@contextmanager
def broker_with_a_worker() -> Iterator[str]:
    broker = MajordomoBroker("tcp://127.0.0.1:*", pulse=FAST)
    worker = MajordomoWorker(broker.endpoint(), "shout", pulse=FAST)
    threads = [
        threading.Thread(target=broker.run),
        threading.Thread(target=worker.serve, args=(lambda frames: frames[0].upper(),)),
    ]
    for thread in threads:
        thread.start()
    try:
        yield broker.endpoint()
    finally:
        for handle, thread in zip((broker, worker), threads, strict=True):
            handle.stop()
            thread.join()
            handle.close()


def test_every_submitted_request_is_answered_although_the_server_is_killed(tmp_path: Path) -> None:
    with broker_with_a_worker() as endpoint, TitanicClient(endpoint, timeout_s=1.0, tries=60) as client:
        ids = []
        for life in range(4):
            server = start(SERVER_PROGRAM, endpoint, str(tmp_path / "titanic.db"))
            try:
                ids += [client.submit("shout", b"a%d-%d" % (life, number)) for number in range(5)]
                if life == 3:
                    answers = [client.wait(request_id, 60.0) for request_id in ids]
            finally:
                end(server)
        assert answers == [[b"A%d-%d" % (life, number)] for life in range(4) for number in range(5)]


def test_a_plain_socket_is_served_as_the_specification_says(tmp_path: Path) -> None:
    with broker_with_a_worker() as endpoint:
        server = TitanicServer(endpoint, tmp_path / "titanic.db", pulse=FAST)
        thread = threading.Thread(target=server.run)
        thread.start()
        with raw_socket(zmq.REQ, connect=endpoint) as client:
            client.send_multipart([b"MDPC01", b"titanic.request", b"shout", b"x"])
            header, service, status, request_id = client.recv_multipart()
            assert (header, service, status[:3]) == (b"MDPC01", b"titanic.request", b"200")
            assert len(request_id) == 32
        server.stop()
        thread.join()
        server.close()


# -- in the simulator --------------------------------------------------------------------------------------------------


SEEDS = 30  # the simulation must notice a missing rule within so many
BROKER, WORKER, TITANIC, CLIENT = "n0", "n1", "n2", "n3"


class Disk:
    """Does what the store does, and is sometimes full."""

    def __init__(self) -> None:
        self.requests: dict[bytes, Frames] = {}
        self.answers: dict[bytes, Frames] = {}
        self.ids = itertools.count()

    def new_id(self) -> bytes:
        return b"%032d" % next(self.ids)

    def do(self, job: DiskJob, is_full: bool) -> tuple[bytes, Frames]:
        request_id = job.request_id
        if job.kind in (JobKind.SAVE_REQUEST, JobKind.SAVE_ANSWER):
            if is_full:
                return ERROR, ()
            (self.requests if job.kind is JobKind.SAVE_REQUEST else self.answers)[request_id] = job.frames
            return OK, (request_id,)
        if job.kind is JobKind.FIND_ANSWER:
            found = request_id in self.requests
            return (OK, self.answers[request_id]) if request_id in self.answers else (PENDING if found else UNKNOWN, ())
        if job.kind is JobKind.DELETE:
            self.requests.pop(request_id, None)
            self.answers.pop(request_id, None)
            return OK, ()
        return (OK, self.requests[request_id]) if request_id in self.requests else (UNKNOWN, ())


class TitanicProcess(PatternProcess):
    """The machine, with a disk that survives it."""

    remembers: ClassVar[bool] = True

    def __init__(self, host: Host, disk: Disk) -> None:
        machine = TitanicMachine(disk.new_id, host.random("titanic"), callers=2, work_s=3.0, retry_s=1.0)
        if self.remembers:
            machine.restore((key, frames[0]) for key, frames in disk.requests.items() if key not in disk.answers)
        super().__init__(host, machine, dict.fromkeys(machine.sockets, (BROKER, WORKERS)))
        self._disk = disk
        self._chance = host.random("disk")

    def arrived(self, outcome: Any) -> None:
        self.host.after(0.002, self._do, outcome.item)

    def _do(self, job: DiskJob) -> None:
        status, frames = self._disk.do(job, is_full=self._chance.random() < 0.05)
        self.perform(self.machine.finish_job(self.host.now, job, status, frames))


class Shouter(PatternProcess):
    def __init__(self, host: Host) -> None:
        super().__init__(
            host, WorkerMachine(MajordomoCodec(1), host.random("pauses"), service=b"shout"), {QUEUE: (BROKER, WORKERS)}
        )

    def arrived(self, outcome: Any) -> None:
        self.host.after(0.01, self._reply, outcome.item[0].upper())

    def _reply(self, answer: bytes) -> None:
        self.perform(self.machine.reply(self.host.now, [answer]))


class Customer(PatternProcess):
    """Submits requests, and records their ids."""

    def __init__(self, host: Host, ids: dict[bytes, bytes]) -> None:
        super().__init__(host, MajordomoClientMachine(1, timeout_s=1.0, tries=3), {SERVER: (BROKER, WORKERS)})
        self.ids = ids
        self._count = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._submit()

    def _submit(self) -> None:
        self._count += 1
        self._job = b"job %d/%d" % (self.host.run, self._count)
        request = [b"shout", self._job]
        self.perform(self.machine.ask(self.host.now, b"titanic.request", request))

    def arrived(self, outcome: Any) -> None:
        if isinstance(outcome, DeliverItem) and outcome.item:
            if outcome.item[0] == OK:
                self.ids[outcome.item[1]] = self._job
            return
        self.host.after(0.5, self._submit)


class TitanicSubject(Subject):
    """One of each."""

    titanic_class: ClassVar[type[TitanicProcess]] = TitanicProcess
    settings: ClassVar[Settings] = Settings(
        "titanic",
        nodes=4,
        fault_s=60.0,
        settle_s=120.0,
        max_loss=0.02,
        draws=(
            Draw("kill", 1, (0.1, 5.0)),
            Draw("partition", 1, (0.1, 5.0)),
            Draw("pause", 1, (0.1, 5.0)),
            Draw("disconnect", 2),
        ),
    )

    def build(self) -> None:
        self.disk, self.ids = Disk(), dict[bytes, bytes]()
        self.world.add(
            BROKER, lambda host: PatternProcess(host, MajordomoBrokerMachine(limits=Limits(work_s=4.0)), {})
        ).start()
        self.world.add(WORKER, Shouter).start()
        self.world.add(TITANIC, lambda host: self.titanic_class(host, self.disk)).start()
        self.world.add(CLIENT, lambda host: Customer(host, self.ids)).start()
        self._asked: dict[bytes, bytes] = {}

    def complaints(self) -> list[str]:
        """Every request that had an id when the faults ended must have its own answer."""
        self._asked = self._asked or dict(self.ids)
        if not self._asked:
            return ["nothing was accepted"]
        wrong = [key for key, job in self._asked.items() if self.disk.answers.get(key) != [job.upper()]]
        return [f"{len(wrong)} of {len(self._asked)} are not answered"] if wrong else []


@pytest.mark.computes
@pytest.mark.parametrize("seed", range(12))
def test_every_submitted_request_is_answered(seed: int) -> None:
    assert_holds(TitanicSubject, seed)


class ForgetsAtStart(TitanicProcess):
    remembers = False


def test_the_simulation_notices_a_titanic_that_does_not_read_its_disk() -> None:
    subject = type("Ablated", (TitanicSubject,), {"titanic_class": ForgetsAtStart})
    failures = (run_trial(draw_scenario(TitanicSubject.settings, seed), subject).failure for seed in range(SEEDS))
    assert any("are not answered" in failure for failure in failures)


# -- queues of slow requests, in the simulator -------------------------------------------------------------------------


class SlowWorker(PatternProcess):
    """Needs ``work_s`` for each request, and records the requests that it begins."""

    def __init__(self, host: Host, service: bytes, work_s: float, runs: list[bytes]) -> None:
        machine = WorkerMachine(MajordomoCodec(1), host.random("pauses"), service=service)
        super().__init__(host, machine, {QUEUE: (BROKER, WORKERS)})
        self._work_s = work_s
        self._runs = runs

    def arrived(self, outcome: Any) -> None:
        self._runs.append(outcome.item[0])
        self.host.after(self._work_s, lambda: self.perform(self.machine.reply(self.host.now, outcome.item)))


class DirectClient(PatternProcess):
    """Always has a request for the service ``slow``, which does not pass through Titanic."""

    def __init__(self, host: Host) -> None:
        super().__init__(host, MajordomoClientMachine(1, timeout_s=1000.0, tries=1), {SERVER: (BROKER, WORKERS)})

    def start(self, now: float) -> None:
        self.perform(self.machine.ask(now, b"slow", [b"direct"]))

    def arrived(self, outcome: Any) -> None:
        if isinstance(outcome, DeliverItem) and not outcome.item:
            self.start(self.host.now)


class StandardBroker(MajordomoBrokerMachine):
    """Has only the management service of 8/MMI, like the Guide's brokers and those of 0.10."""

    def receive(self, now: float, socket: str, frames: Frames) -> list[Effect[None]]:
        if WORK_TIME in frames:
            return [SendMessage(WORKERS, [*frames[:4], b"501"])]
        return super().receive(now, socket, frames)


class Office(PatternProcess):
    """A Titanic with a faultless disk, in a world with a broker."""

    def __init__(self, host: Host, callers: int, timers: dict[str, float]) -> None:
        self.disk = Disk()
        machine = TitanicMachine(self.disk.new_id, host.random("titanic"), callers=callers, **timers)
        super().__init__(host, machine, dict.fromkeys(machine.sockets, (BROKER, WORKERS)))

    def arrived(self, outcome: Any) -> None:
        job = outcome.item
        self.host.after(
            0.002, lambda: self.perform(self.machine.finish_job(self.host.now, job, *self.disk.do(job, False)))
        )

    def submit(self, service: bytes, count: int) -> list[bytes]:
        """Store requests whose bodies are their ids, and return the ids."""
        ids = [self.disk.new_id() for _ in range(count)]
        self.disk.requests |= {request_id: [service, request_id] for request_id in ids}
        self.machine.restore((request_id, service) for request_id in ids)
        return ids


@contextmanager
def office_with(
    workers: list[tuple[bytes, float]], broker: MajordomoBrokerMachine | None = None, callers: int = 4, **timers: float
) -> Iterator[tuple[World, Office, list[bytes]]]:
    """Start a broker, a Titanic, and a worker for each (service, work_s). The list has the requests that were begun."""
    runs: list[bytes] = []
    with closing(World(1)) as world:
        world.add(BROKER, lambda host: PatternProcess(host, broker or MajordomoBrokerMachine(), {})).start()
        for number, (service, work_s) in enumerate(workers):
            world.add(f"worker{number}", partial(SlowWorker, service=service, work_s=work_s, runs=runs)).start()
        titanic = world.add(TITANIC, lambda host: Office(host, callers, timers))
        titanic.start()
        world.run_for(0.5)
        yield world, titanic.process, runs


@pytest.mark.computes
@pytest.mark.parametrize("broker", [MajordomoBrokerMachine, StandardBroker])
@pytest.mark.parametrize(("work_s", "workers", "callers"), [(1.2, 1, 40), (12.0, 1, 4), (29.0, 2, 4)])
def test_each_slow_request_runs_once(broker, work_s: float, workers: int, callers: int) -> None:
    with office_with([(b"slow", work_s)] * workers, broker(), callers, work_s=30.0) as (world, office, runs):
        ids = office.submit(b"slow", 2 * callers + 2)
        world.run_for(len(ids) * work_s / workers + 90.0)
        assert sorted(runs) == sorted(office.disk.answers) == ids
        # A standard broker does not tell that it has dropped a request, so Titanic reports that as a timeout.
        assert office.machine.losses.total == 0 or broker is StandardBroker


@pytest.mark.computes
def test_the_wait_behind_other_clients_does_not_count() -> None:
    with office_with([(b"slow", 25.0)]) as (world, office, runs):
        world.add(CLIENT, DirectClient).start()
        ids = office.submit(b"slow", 1)
        world.run_for(60.0)
        assert runs[:2] == [b"direct", *ids]
        assert list(office.disk.answers) == ids


@pytest.mark.computes
def test_a_request_that_the_broker_drops_is_not_overtaken_for_ever() -> None:
    with office_with([(b"slow", 25.0)]) as (world, office, _):
        ids = office.submit(b"slow", 100)
        world.run_for(250.0)
        assert set(ids[:4]) <= set(office.disk.answers)


@pytest.mark.computes
@pytest.mark.parametrize(("callers", "quick_replies"), [(1, 0), (2, 10), (4, 10)])
def test_a_slow_service_stops_no_other_unless_there_is_one_caller(callers: int, quick_replies: int) -> None:
    with office_with([*[(b"slow", 25.0)] * 8, (b"quick", 0.01)], callers=callers) as (world, office, runs):
        slow_ids = office.submit(b"slow", 20)
        world.run_for(2.0)
        office.submit(b"quick", 10)
        world.run_for(5.0)
        assert len(office.disk.answers) == quick_replies
        assert len(set(runs) & set(slow_ids)) == callers


@pytest.mark.computes
def test_a_worker_that_exceeds_work_s_is_reported(caplog) -> None:
    with office_with([(b"slow", 1000.0)], MajordomoBrokerMachine(limits=Limits(work_s=2000.0))) as (world, office, _):
        office.submit(b"slow", 1)
        world.run_for(595.0)
        assert office.machine.losses.total == 0
        world.run_for(8.0)
        office.machine.losses.flush()
    assert "no worker of b'slow' replied within work_s=600" in caplog.text


@pytest.mark.computes
@pytest.mark.parametrize("broker", [MajordomoBrokerMachine, StandardBroker])
@pytest.mark.parametrize("handler_s", [33.0, 95.0, 590.0])
def test_work_of_up_to_ten_minutes_runs_once(broker, handler_s: float) -> None:
    with office_with([(b"slow", handler_s)], broker(limits=Limits(work_s=600.0))) as (world, office, runs):
        ids = office.submit(b"slow", 1)
        world.run_for(handler_s + 3.0)
        assert runs == list(office.disk.answers) == ids


@pytest.mark.computes
@pytest.mark.parametrize("restart_s", [5.0, 65.0])
def test_a_request_that_a_restarted_broker_lacks_is_noticed_within_30_s(restart_s: float) -> None:
    with office_with([(b"slow", 500.0)] * 2, MajordomoBrokerMachine(limits=Limits(work_s=600.0))) as scene:
        world, office, runs = scene
        ids = office.submit(b"slow", 1)
        world.run_for(restart_s)
        world.hosts[BROKER].kill()
        world.add("next broker", lambda host: PatternProcess(host, MajordomoBrokerMachine(), {})).start()
        for host in world.hosts.values():
            if isinstance(host.process, PatternProcess):
                host.process.connected = dict.fromkeys(host.process.connected, ("next broker", WORKERS))
        world.run_for(35.0)
        assert runs == ids * 2


@pytest.mark.computes
def test_a_lost_connection_to_a_standard_broker_is_noticed_within_30_s() -> None:
    with office_with([(b"slow", 500.0)] * 2, StandardBroker(limits=Limits(work_s=600.0))) as (world, office, runs):
        ids = office.submit(b"slow", 1)
        world.run_for(40.0)
        office.machine.update_health("caller 0", ConnectionHealth(is_established=True, ended_at=40.0))
        world.run_for(30.0)
        assert runs == ids * 2


@pytest.mark.computes
def test_a_request_may_wait_in_the_brokers_queue_for_longer_than_work_s() -> None:
    broker = MajordomoBrokerMachine(limits=Limits(waiting_s=1000.0))
    with office_with([(b"slow", 25.0)], broker) as (world, office, runs):
        ids = office.submit(b"slow", 4)
        world.run_for(103.0)
        assert sorted(runs) == sorted(office.disk.answers) == ids


@pytest.mark.computes
def test_replies_to_later_requests_do_not_hide_a_hung_worker() -> None:
    broker = StandardBroker(limits=Limits(work_s=200.0))
    with office_with([(b"slow", 100.0), (b"slow", 2.0)], broker, work_s=30.0) as (world, office, _):
        office.submit(b"slow", 100)
        world.run_for(40.0)
        assert office.machine.losses.total == 1
