"""Transfer: its bytes against plain sockets, faults in the simulator, and a server that is killed."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.peers import end, endpoint_of, free_endpoint, raw_socket, start
from tests.patterns.simulated import PatternProcess, seeds
from tests.support.real_meshes import PATIENCE_S
from zmesh.errors import ConfigurationError, Refused, RequestTimeout, UsageError
from zmesh.messaging.protocol.streams import StreamSource
from zmesh.patterns import AsyncTransferClient, AsyncTransferServer, TransferClient, TransferServer, Window
from zmesh.patterns.machine.protocol import ReportError
from zmesh.patterns.transfer import CLIENTS, SERVER, Chunk, TransferClientMachine, TransferServerMachine
from zmesh.testing import Draw, Host, Settings, Subject, assert_holds, draw_scenario, run_trial

SEEDS = 20  # the simulation must notice a missing rule within so many
CHUNKS = 40
WINDOW = Window(4, 10_000)
CREDIT_4 = bytes.fromhex("0000000000000004 0000000000002710")


# -- against plain sockets ---------------------------------------------------------------------------------------------


def test_a_plain_router_can_be_the_server() -> None:
    with (
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
        TransferClient(endpoint_of(server), window=WINDOW, timeout_s=60.0) as client,
    ):
        chunks = client.fetch(b"film", first=7)

        async def main() -> list[bytes]:
            fetching = asyncio.create_task(asyncio.to_thread(list, chunks))
            client_id, *frames = await asyncio.to_thread(server.recv_multipart)
            assert frames == [bytes.fromhex("01 00000001 0000000000000007"), b"film", CREDIT_4]
            server.send_multipart([client_id, b"garbage"])
            server.send_multipart([client_id, bytes.fromhex("11 00000001 0000000000000008"), b"not next"])
            server.send_multipart([client_id, bytes.fromhex("11 00000001 0000000000000007"), b"a"])
            server.send_multipart([client_id, bytes.fromhex("11 00000001 0000000000000008"), b"b"])
            credit = await asyncio.to_thread(server.recv_multipart)
            assert credit == [
                client_id,
                bytes.fromhex("02 00000001 0000000000000000"),
                bytes.fromhex("0000000000000006 0000000000002712"),
            ]
            server.send_multipart([client_id, bytes.fromhex("12 00000001 0000000000000009")])
            return await fetching

        assert asyncio.run(main()) == [b"a", b"b"]


def test_a_plain_dealer_can_fetch_and_gets_no_more_than_its_credit() -> None:
    async def read(name: bytes, number: int) -> bytes | None:
        if name != b"film":
            raise Refused(f"there is no {name.decode()}")
        return b"%d" % number if number < 6 else None

    async def main() -> None:
        async with AsyncTransferServer("tcp://127.0.0.1:*") as server:
            serving = asyncio.create_task(server.serve(read))
            await asyncio.to_thread(_fetch_by_hand, server.endpoint())
            serving.cancel()

    asyncio.run(main())


def _fetch_by_hand(endpoint: str) -> None:
    with raw_socket(zmq.DEALER, connect=endpoint) as client:
        client.send_multipart([bytes.fromhex("01 00000001 0000000000000000"), b"book", CREDIT_4])
        assert client.recv_multipart() == [bytes.fromhex("13 00000001 0000000000000000"), b"there is no book"]
        client.send_multipart([bytes.fromhex("01 00000002 0000000000000001"), b"film", CREDIT_4])
        for number in range(1, 5):
            assert client.recv_multipart() == [bytes.fromhex("11 00000002") + number.to_bytes(8, "big"), b"%d" % number]
        client.send_multipart([bytes.fromhex("01 00000003 0000000000000005"), b"film", CREDIT_4])
        assert client.recv_multipart() == [
            bytes.fromhex("11 00000003 0000000000000005"),
            b"5",
        ]  # not a chunk of the earlier attempt
        assert client.recv_multipart() == [bytes.fromhex("12 00000003 0000000000000006")]


# -- what its user sees ------------------------------------------------------------------------------------------------


def test_a_client_fetches_one_thing_at_a_time() -> None:
    async def read(name: bytes, number: int) -> bytes | None:
        if name == b"secret":
            raise Refused("not for you")
        return name + b"%d" % number if number < 30 else None

    async def main() -> None:
        async with AsyncTransferServer("tcp://127.0.0.1:*") as server, AsyncTransferClient(server.endpoint()) as client:
            serving = asyncio.create_task(server.serve(read))
            first = client.fetch(b"a")
            assert await anext(first) == b"a0"
            with pytest.raises(UsageError, match="one transfer at a time"):
                await anext(client.fetch(b"b"))
            await first.aclose()
            assert [chunk async for chunk in client.fetch(b"b", first=28)] == [b"b28", b"b29"]
            with pytest.raises(Refused, match="not for you"):
                await anext(client.fetch(b"secret"))
            assert [chunk async for chunk in client.fetch(b"c", first=30)] == []
            serving.cancel()

    asyncio.run(main())


def test_a_client_is_told_at_once_that_the_server_fails() -> None:
    def read(name: bytes, number: int) -> bytes | None:
        raise FileNotFoundError(f"/private/{name.decode()}")

    with (
        TransferServer("tcp://127.0.0.1:*") as server,
        TransferClient(server.endpoint(), timeout_s=PATIENCE_S, tries=1) as client,
        ThreadPoolExecutor() as threads,
    ):
        fetching = threads.submit(next, client.fetch(b"film"))
        with pytest.raises(FileNotFoundError):
            server.serve(read, raise_errors=True)
        with pytest.raises(Refused, match=r"could not read chunk 0: FileNotFoundError$"):
            fetching.result()


def test_an_absent_server_is_reported() -> None:
    with TransferClient(free_endpoint(), timeout_s=0.02, tries=2) as client:
        for _ in range(2):
            with pytest.raises(RequestTimeout, match="chunk 0 did not arrive after 2 attempt"):
                next(client.fetch(b"film"))


def test_settings_that_cannot_work_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="1 to 64 chunks"):
        TransferClientMachine(Window(65))
    with pytest.raises(ConfigurationError, match="idle_s=0"):
        TransferServerMachine(idle_s=0)


def test_chunk_numbers_beyond_the_limit_are_refused() -> None:
    server = TransferServerMachine()
    fetch = [b"A", bytes.fromhex("01 00000001 0000000100000000"), b"film", CREDIT_4]
    assert server.receive(0.0, CLIENTS, fetch) == []
    assert server.refused == 1
    with pytest.raises(UsageError, match="not 4294967296"):
        TransferClientMachine().fetch(0.0, b"film", 2**32)


def test_idle_clients_are_forgotten() -> None:
    server = TransferServerMachine(idle_s=10.0, transfers=1)
    fetch = [bytes.fromhex("01 00000001 0000000000000000"), b"film", bytes(16)]
    assert server.receive(0.0, CLIENTS, [b"A", *fetch]) == []
    (unknown,) = server.receive(0.0, CLIENTS, [b"B", *fetch])
    assert unknown.frames == [b"B", bytes.fromhex("14 00000001 0000000000000000")]
    assert server.losses.total == 1
    assert server.next_deadline() == 10.0
    server.handle_timeout(10.0)
    assert server.next_deadline() is None
    (unknown,) = server.receive(11.0, CLIENTS, [b"A", bytes.fromhex("02 00000001 0000000000000000"), CREDIT_4])
    assert unknown.frames == [b"A", bytes.fromhex("14 00000001 0000000000000000")]
    assert server.refused == 0


def test_a_client_that_stops_leaves_its_place_to_another() -> None:
    server = TransferServerMachine(transfers=1)
    fetch = [bytes.fromhex("01 00000001 0000000000000000"), b"film", CREDIT_4]
    (wanted,) = server.receive(0.0, CLIENTS, [b"A", *fetch])
    assert server.receive(0.1, CLIENTS, [b"A", bytes.fromhex("03 00000001 0000000000000000")]) == []
    assert not server.is_wanted(wanted.item)
    assert len(server.receive(0.2, CLIENTS, [b"B", *fetch])) == 1


# -- in the simulator --------------------------------------------------------------------------------------------------


def _body(number: int) -> bytes:
    return random.Random(number).randbytes(8) * (1 + 500 * (number % 3))


class Serving(PatternProcess):
    """Reads slowly."""

    machine_class: ClassVar[type[TransferServerMachine]] = TransferServerMachine

    def __init__(self, host: Host) -> None:
        super().__init__(host, self.machine_class(), {})
        self._chance = host.random("disk")

    def arrived(self, outcome: Any) -> None:
        self.host.after(self._chance.choice((0.0, 0.001, 0.05)), self._reply, outcome.item)

    def _reply(self, wanted: Any) -> None:
        chunk = _body(wanted.number) if wanted.number < CHUNKS else None
        self.perform(self.machine.reply(self.host.now, wanted, chunk))


class Fetching(PatternProcess):
    """Fetches the same thing again and again, and takes the chunks slowly."""

    machine_class: ClassVar[type[TransferClientMachine]] = TransferClientMachine

    def __init__(self, host: Host) -> None:
        super().__init__(host, self.machine_class(WINDOW, timeout_s=0.5), {SERVER: ("n0", CLIENTS)})
        self._chance = host.random("use")
        self._here: list[Any] = []
        self._got: list[bytes] = []
        self.whole_in_a_row = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._begin()
        self._use()

    def _begin(self) -> None:
        self._got = []
        self.perform(self.machine.fetch(self.host.now, b"film", 0))

    def arrived(self, outcome: Any) -> None:
        self._here.append(outcome)
        if len(self._here) > WINDOW.chunks + 1:
            self.host.world.fail(self.host, f"{len(self._here)} chunks wait")

    def _use(self) -> None:
        if self._here:
            outcome = self._here.pop(0)
            if isinstance(outcome, ReportError):
                self.whole_in_a_row = 0
                self._end()
            else:
                self.perform(self.machine.take(self.host.now, outcome.item))
                self._add(outcome.item)
        self.host.after(self._chance.choice((0.0001, 0.001, 0.01)), self._use)

    def _add(self, chunk: Chunk) -> None:
        if chunk.body is not None:
            self._got.append(chunk.body)
            return
        if self._got != [_body(number) for number in range(CHUNKS)]:
            self.host.world.fail(self.host, f"{len(self._got)} chunks came, and not the right ones")
        self.whole_in_a_row += 1
        self._end()

    def _end(self) -> None:
        self.perform(self.machine.cancel(self.host.now, 0))
        self._begin()


class TransferSubject(Subject):
    """One server, two clients."""

    serving: ClassVar[type[Serving]] = Serving
    fetching: ClassVar[type[Fetching]] = Fetching
    settings: ClassVar[Settings] = Settings(
        "transfer",
        nodes=3,
        fault_s=40.0,
        settle_s=30.0,
        max_loss=0.01,
        max_duplicate=0.1,
        draws=(
            Draw("kill", 1, (0.1, 5.0)),
            Draw("partition", 1, (0.1, 5.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("pause", 1, (0.1, 5.0)),
            Draw("disconnect", 2),
        ),
    )

    def build(self) -> None:
        self.world.add("n0", self.serving).start()
        for name in ("n1", "n2"):
            self.world.add(name, self.fetching).start()

    def complaints(self) -> list[str]:
        clients = [self.world.hosts[name].process for name in ("n1", "n2")]
        return [f"{c} gets nothing" for c in clients if not isinstance(c, Fetching) or not c.whole_in_a_row]


@pytest.mark.computes
@pytest.mark.parametrize("seed", seeds(6, quick=2))
def test_every_transfer_is_complete_and_keeps_to_its_window(seed: int) -> None:
    assert_holds(TransferSubject, seed)


class AsksOnce(TransferClientMachine):
    def next_deadline(self) -> None:
        return None


class TakesAnyChunk(TransferClientMachine):
    """Accepts a chunk with any number."""

    def receive(self, now: float, socket: str, frames: Any) -> list[Any]:
        head = frames[0][:5] + self.next_number.to_bytes(8, "big")
        return super().receive(now, socket, [head, *frames[1:]])


class Boundless(StreamSource):
    may_send = True


def _failures(**parts: type[PatternProcess]) -> list[str]:
    subject = type("Ablated", (TransferSubject,), parts)
    for seed in range(SEEDS):
        failure = run_trial(draw_scenario(TransferSubject.settings, seed), subject).failure
        if failure:
            return [failure]
    return []


@pytest.mark.ablation
@pytest.mark.computes
@pytest.mark.slow
@pytest.mark.parametrize(("machine", "complaint"), [(AsksOnce, "gets nothing"), (TakesAnyChunk, "not the right ones")])
def test_the_simulation_notices_when_a_rule_is_missing(machine: type[TransferClientMachine], complaint: str) -> None:
    (failure,) = _failures(fetching=type("AblatedFetching", (Fetching,), {"machine_class": machine}))
    assert complaint in failure


def test_chunks_beyond_the_credit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.patterns.transfer.StreamSource", Boundless)
    server, client = TransferServerMachine(), TransferClientMachine(WINDOW)
    (sent,) = client.fetch(0.0, b"film", 0)
    (wanted,) = server.receive(0.0, CLIENTS, [b"A", *sent.frames])
    delivered = 0
    for _ in range(10):
        chunk, wanted = server.reply(0.0, wanted.item, b"x")
        delivered += len(client.receive(0.0, SERVER, chunk.frames[1:]))
    assert (delivered, client.refused) == (WINDOW.chunks, 6)


# -- the failure story -------------------------------------------------------------------------------------------------

# Dies by SIGKILL after some chunks, and is started again at once.
MORTAL_SERVER = """
import os, signal, sys
from zmesh.patterns import TransferServer
endpoint, deaths = sys.argv[1], int(sys.argv[2])
for life in range(deaths + 1):
    child = os.fork()
    if child == 0:
        left = 50 if life < deaths else 10**9
        def read(name, number):
            global left
            left -= 1
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
            return number.to_bytes(4, "big") * 1000 if number < 1000 else None
        with TransferServer(endpoint) as server:
            server.serve(read)
    os.waitpid(child, 0)
"""


@pytest.mark.slow
def test_a_server_that_is_killed_ten_times_sends_everything_once() -> None:
    endpoint = free_endpoint()
    server = start(MORTAL_SERVER, endpoint, "10")
    try:
        with TransferClient(endpoint, timeout_s=0.3, tries=100) as client:
            numbers = [int.from_bytes(chunk[:4], "big") for chunk in client.fetch(b"numbers")]
        assert numbers == list(range(1000))
    finally:
        end(server)


def test_a_blocking_server_can_be_stopped() -> None:
    with TransferServer("tcp://127.0.0.1:*") as server:

        def read(name: bytes, number: int) -> bytes | None:
            server.stop()
            return None

        with raw_socket(zmq.DEALER, connect=server.endpoint()) as client:
            client.send_multipart([bytes.fromhex("01 00000001 0000000000000000"), b"film", CREDIT_4])
            server.serve(read)
            assert client.recv_multipart() == [bytes.fromhex("12 00000001 0000000000000000")]
