"""The nodes and clients of the crash test in ``shared_state.py``. The clients log every call and its result.

The clients switch to new keys every ``ROUND_S`` seconds. This keeps each key's history short enough to check. It also
leaves the old keys untouched, so the end of the test can verify that early writes have survived.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import random
import struct
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

from harness.launcher import Channel, Job
from harness.mesh import side_with

import zmesh
from zmesh.state.api.strong_keys import StrongValue, Transaction

# -- the call log, with one line for the start of a call and one for its end -------------------------------------------

# Each process appends to its own log file, so the log survives if the process is killed. If a call has no "ended" line,
# its outcome is unknown. Times come from CLOCK_MONOTONIC, which all processes of a machine share.

FILES: Final = "calls-*"


def now() -> float:
    """Return the monotonic time in whole microseconds, which JSON represents exactly."""
    return time.monotonic_ns() // 1000


class RecordedCall(NamedTuple):
    """One recorded call. For a lock, ``seen`` lists the times at which ``lock.is_held`` was still true."""

    client: str
    name: str
    arguments: list[Any]
    started_at: float
    ended_at: float | None
    result: Any
    seen: list[float]


class CallLog:
    """Writes the call log of one process."""

    def __init__(self, home: Path, name: str) -> None:
        self._file = os.open(home / FILES.replace("*", name), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._numbers = count()

    def began(self, client: str, name: str, *arguments: Any) -> int:
        """Log a call that is about to be made, and return its number in this log."""
        number = next(self._numbers)
        self._write("began", number, now(), client, name, arguments)
        return number

    def ended(self, number: int, result: Any) -> None:
        """Log the result of a call."""
        self._write("ended", number, now(), result)

    def seen(self, number: int, at: float) -> None:
        """Log that the lock acquired by call ``number`` was still held at time ``at``."""
        self._write("seen", number, at)

    def _write(self, *line: Any) -> None:
        os.write(self._file, json.dumps(line).encode() + b"\n")

    def close(self) -> None:
        os.close(self._file)


def calls_in(home: Path) -> Iterator[RecordedCall]:
    """Yield the logged calls of each process in turn."""
    for path in sorted(home.glob(FILES)):
        yield from _calls_of(path)


def _calls_of(path: Path) -> Iterator[RecordedCall]:
    found: dict[int, RecordedCall] = {}
    for line in path.read_bytes().splitlines(keepends=True):
        if not line.endswith(b"\n"):
            break  # The process was killed while it wrote this line.
        what, number, at, *rest = json.loads(line)
        if what == "began":
            client, name, arguments = rest
            found[number] = RecordedCall(client, name, arguments, at, None, None, [])
        elif what == "ended":
            found[number] = found[number]._replace(ended_at=at, result=rest[0])
        else:
            found[number].seen.append(at)
    yield from found.values()


# -- a counter that is protected by a lock and its fencing tokens ------------------------------------------------------

# A shared counter tests the distributed lock. A client takes the lock, reads the counter, and writes that value plus
# one. If a value is written twice, mutual exclusion has failed. Once the counter has seen a fencing token, it rejects
# all older tokens.

# This is the pause between attempts to lock the counter's file. The attempts must not block, because a suspended
# process may be holding the file lock.
AGAIN_S: Final = 0.002
_RECORD: Final = struct.Struct(">QQ?")


class Step(NamedTuple):
    """One read or write that the counter accepted."""

    token: int
    number: int
    is_write: bool


class FencedCounter:
    """A counter in an append-only file that all processes share, and that survives their crashes."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)

    async def read(self, token: int) -> int | None:
        """Return the counter's value, or None if the fencing token is stale."""
        return await self._step(token, None)

    async def write(self, token: int, number: int) -> int | None:
        """Set and return the counter's value, or return None if the fencing token is stale."""
        return await self._step(token, number)

    async def _step(self, token: int, number: int | None) -> int | None:
        while True:
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                await asyncio.sleep(AGAIN_S)
        try:
            size = os.fstat(self._file).st_size
            last = Step(*_RECORD.unpack(os.pread(self._file, _RECORD.size, size - _RECORD.size))) if size else None
            if last is not None and token < last.token:
                return None
            present = last.number if last is not None else 0
            after = present if number is None else number
            os.write(self._file, _RECORD.pack(token, after, number is not None))
            return after
        finally:
            fcntl.flock(self._file, fcntl.LOCK_UN)

    def close(self) -> None:
        os.close(self._file)


def steps(path: Path) -> Iterator[Step]:
    """Return the counter's accepted reads and writes, in order."""
    data = path.read_bytes() if path.exists() else b""
    return (Step(*fields) for fields in _RECORD.iter_unpack(data))


CLIENTS: Final = 8
ROUND_S: Final = 5
# Each round uses this many keys for each of three tests: strong values, transactions and quorum operations.
KEYS: Final = 4
# A client waits this long after a failed call, so that an outage does not flood the log with unknown outcomes.
PAUSE_S: Final = 0.5
THINKING_S: Final = (0.0, 0.02)  # range of the pause between two calls
HELD_S: Final = (0.0, 0.3)
LOCK_TTL_S: Final = 2.0
LOCK_TIMEOUT_S: Final = 10.0
TIMEOUT_S: Final = 5.0
FINAL_TIMEOUT_S: Final = 60.0  # timeout of the final reads
POLL_S: Final = 0.5
VOTERS: Final = 3
# These files in ``job.home`` hold the ``FencedCounter`` and the name of the Raft leader.
GUARDED, LEADER = "guarded", "leader"
QUORUM: Final = zmesh.ConsistencyLevel.QUORUM


class _Client:
    """Makes one random call at a time, and logs it."""

    def __init__(self, network: zmesh.AgentNetwork, name: str, records: CallLog, guarded: FencedCounter) -> None:
        self._network, self._state = network, network.state
        self._name, self._records, self._guarded = name, records, guarded
        self._rng = random.Random(name)
        self._written = 0
        self._seen: dict[str, bytes | None] = {}  # the last key that was used, and its value
        self._work: dict[Callable[[], Awaitable[None]], int] = {
            self._put: 25,
            self._get: 25,
            self._compare_and_set: 15,
            self._transact: 10,
            self._put_at_quorum: 10,
            self._get_at_quorum: 10,
            self._use_lock: 5,
        }

    async def run(self, stop: asyncio.Future[None]) -> None:
        """Make calls until ``stop`` is done."""
        while not stop.done():
            (work,) = self._rng.choices(list(self._work), list(self._work.values()))
            try:
                await work()
            except zmesh.UsageError:
                raise
            except zmesh.NetworkError as error:
                if isinstance(error, zmesh.InternalError):
                    raise
                await asyncio.sleep(PAUSE_S)
            await asyncio.sleep(self._rng.uniform(*THINKING_S))

    def _key(self, kind: str) -> str:
        return f"{kind}{int(time.monotonic()) // ROUND_S}.{self._rng.randrange(KEYS)}"

    def _value(self) -> str:
        self._written += 1
        return f"{self._name}:{self._written}"

    # -- strong keys ---------------------------------------------------------------------------------------------------

    def _strong(self) -> StrongValue:
        return self._state.strong(self._key("r"), timeout_s=TIMEOUT_S)

    async def _put(self) -> None:
        key, value = self._strong(), self._value()
        number = self._records.began(self._name, "put", key.key, value)
        await key.put(value.encode())
        self._records.ended(number, None)
        self._seen = {key.key: value.encode()}

    async def _get(self) -> None:
        key = self._strong()
        number = self._records.began(self._name, "get", key.key)
        found = await key.get()
        self._records.ended(number, _text(found))
        self._seen = {key.key: found}

    async def _compare_and_set(self) -> None:
        key, value = self._strong(), self._value()
        if key.key not in self._seen:
            self._seen = {key.key: await key.get()}
        expected = self._seen[key.key]
        number = self._records.began(self._name, "compare_and_set", key.key, _text(expected), value)
        is_set = await key.compare_and_set(expected, value.encode())
        self._records.ended(number, is_set)
        self._seen = {key.key: value.encode()} if is_set else {}

    async def _transact(self) -> None:
        """In one transaction, append an element to the lists that are stored under two random keys."""
        this_round, element = int(time.monotonic()) // ROUND_S, self._value()
        keys = [f"t{this_round}.{number}" for number in self._rng.sample(range(KEYS), 2)]

        async def append(transaction: Transaction) -> list[str]:
            lists = [_text(await transaction.get(key)) or "" for key in keys]
            for key, before in zip(keys, lists, strict=True):
                transaction.put(key, f"{before} {element}".strip().encode())
            return lists

        number = self._records.began(self._name, "transact", keys, element)
        self._records.ended(number, await self._state.transact(append, timeout_s=TIMEOUT_S))

    # -- quorums -------------------------------------------------------------------------------------------------------

    async def _put_at_quorum(self) -> None:
        key, value = self._key("q"), self._value()
        number = self._records.began(self._name, "put", key, value)
        await self._state.put(key, value.encode(), consistency=QUORUM, timeout_s=TIMEOUT_S)
        self._records.ended(number, None)

    async def _get_at_quorum(self) -> None:
        await self.read_at_quorum(self._key("q"), TIMEOUT_S)

    async def read_at_quorum(self, key: str, timeout_s: float) -> None:
        """Read a key with QUORUM consistency, and log the call."""
        number = self._records.began(self._name, "get", key)
        found = await self._state.get(key, consistency=QUORUM, timeout_s=timeout_s)
        self._records.ended(number, None if found is None else found.data.decode())

    # -- locks ---------------------------------------------------------------------------------------------------------

    async def _use_lock(self) -> None:
        """Take the lock, and increment the ``FencedCounter``. A separate read and write let lost updates show."""
        lock = self._network.coordinator.lock("door", ttl_s=LOCK_TTL_S, timeout_s=LOCK_TIMEOUT_S)
        async with lock:
            number = self._records.began(self._name, "hold", "door", lock.fencing_token)
            if (found := await self._guarded.read(lock.fencing_token)) is None:
                self._records.ended(number, "refused")
                return
            await asyncio.sleep(self._rng.uniform(*HELD_S))
            at = now()
            if lock.is_held:
                self._records.seen(number, at)
            # Write even if the lock has been lost. This tests that the counter rejects stale fencing tokens.
            written = await self._guarded.write(lock.fencing_token, found + 1)
            self._records.ended(number, "refused" if written is None else "written")

    # -- the final reads -----------------------------------------------------------------------------------------------

    async def read_all(self, quorum_keys: Sequence[str]) -> None:
        """Read and log the final value of every key. This runs after the test has stopped injecting faults."""
        number = self._records.began(self._name, "all")
        found = await self._state.strong_items(timeout_s=FINAL_TIMEOUT_S)
        self._records.ended(number, {key: value.decode() for key, value in found.items()})
        for key in quorum_keys:
            await self.read_at_quorum(key, FINAL_TIMEOUT_S)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


# -- a node ------------------------------------------------------------------------------------------------------------


def _config(job: Job) -> zmesh.NetworkConfig:
    return zmesh.NetworkConfig(
        mesh="soak",
        node_id=f"node-{job.number}",
        home=Path(job.home),
        listen=job.listen,
        bootstrap=tuple(address for address in job.address.split() if address != job.listen),
        mdns=False,
    )


@side_with(_config)
async def serve(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Run the clients of one node. ``job.count`` says how many times the node has been restarted."""
    home = Path(job.home)
    records, guarded = CallLog(home, f"{job.number}-{job.count}"), FencedCounter(home / GUARDED)
    channel.tell(joined=1)
    make = partial(_Client, network, records=records, guarded=guarded)
    stop = asyncio.ensure_future(channel.wait_async())
    names = [f"{number}.{job.count}" for number in range(job.number, CLIENTS, job.subscribers)]
    noting = asyncio.create_task(_note_leader(network, home / LEADER))
    await asyncio.gather(*(make(name).run(stop) for name in names))
    noting.cancel()
    channel.tell(stopped=1)
    await channel.wait_async()
    await make(f"last-{job.number}").read_all((home / "quorum-keys").read_text().split())
    channel.tell(read=1)
    await channel.wait_async()
    records.close()
    guarded.close()


async def _note_leader(network: zmesh.AgentNetwork, path: Path) -> None:
    """Keep writing this node's name to ``path`` while it is the Raft leader and the store has all its voters.

    The parent process reads the file to choose which node to kill, suspend or isolate.
    """
    while True:
        with suppress(zmesh.NetworkError):
            status = await network.state.strong_status(timeout_s=POLL_S)
            if status.role == "leader" and status.node_id == network.node_id and len(status.voters) == VOTERS:
                beside = path.with_name(f"{path.name}-{os.getpid()}")
                beside.write_text(status.node_id)
                beside.replace(path)
        await asyncio.sleep(POLL_S)
