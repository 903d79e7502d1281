"""Kills the sender and the receiver of durable messages, or suspends them for up to a minute, every 0.2 to 30 s.

Run: ``python -m tests.crashes durable --seconds 600``. SIGTERM ends the faults early.

The handler commits each message to a database with ``zmesh.once``. No message may be lost, applied twice, or handled
out of order.

With ``--ephemeral``, both run on ephemeral machines, and a third node is their server, which is killed too. The sender
is also replaced by one with an empty disk, once the server has been up for a while.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import sqlite3
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

from harness.launcher import START_S, Channel, Job
from harness.mesh import CONNECTING, LISTENING, announce, config_of, side, side_with
from harness.servers import node_port

import zmesh
from tests.crashes.nodes import CrashingNodes, show

# -- finding lost, duplicate and reordered messages --------------------------------------------------------------------

# Each message has a 64-bit number. The upper 32 bits identify the sending process, and the lower 32 bits count up from
# 0. Such consecutive numbers fit well in a bitmap, which needs only 1.2 MB for ten million messages.

NUMBER_BYTES = 8
PROCESS_BITS = 32
# The sender sends messages in batches of this size. It logs a batch by writing the number of the first message.
BATCH_SIZE = 250
ROWS_AT_A_TIME = 100_000


class Numbers:
    """A set of message numbers, stored as one bitmap per sending process."""

    def __init__(self) -> None:
        self._bits: dict[int, bytearray] = {}
        self.count = 0

    def add(self, number: int) -> bool:
        """Add a number, and return whether it was new."""
        process, at = number >> PROCESS_BITS, number & ((1 << PROCESS_BITS) - 1)
        bits = self._bits.setdefault(process, bytearray())
        place, bit = at >> 3, 1 << (at & 7)
        if place >= len(bits):
            bits.extend(bytes(place + 1 - len(bits) + 8192))
        if bits[place] & bit:
            return False
        bits[place] |= bit
        self.count += 1
        return True

    def without(self, others: Numbers) -> int:
        """Return how many numbers of this set are not in ``others``."""
        return sum(
            (_whole(bits) & ~_whole(others._bits.get(process, bytearray()))).bit_count()
            for process, bits in self._bits.items()
        )


class DeliveryChecker:
    """Compares the sender's log of accepted messages with the receiver's database of handled messages."""

    def __init__(self, accepted: Path, database: Path) -> None:
        self._accepted_file = accepted
        self._database = database
        self._read_to = {"handled": 0, "again": 0}
        self._accepted_bytes = 0
        self._last_of: dict[int, int] = {}  # the last handled number of each batch
        self.accepted, self.handled = Numbers(), Numbers()
        self.doubled = self.out_of_order = self.again = 0

    def read(self) -> None:
        """Read the numbers of the messages that were accepted or handled since the last call."""
        self._read_accepted()
        with closing(sqlite3.connect(self._database)) as connection:
            while numbers := self._rows(connection, "handled"):
                self._take(numbers)
            while numbers := self._rows(connection, "again"):
                self.again += len(numbers)

    @property
    def missing(self) -> int:
        """The number of messages that were accepted, but not handled."""
        return self.accepted.without(self.handled)

    @property
    def unlogged(self) -> int:
        """The number of handled messages whose sender was killed before it could log them as accepted."""
        return self.handled.without(self.accepted)

    def _read_accepted(self) -> None:
        if not self._accepted_file.exists():
            return
        with self._accepted_file.open("rb") as file:
            file.seek(self._accepted_bytes)
            data = file.read()
        whole = len(data) // NUMBER_BYTES * NUMBER_BYTES
        self._accepted_bytes += whole
        for at in range(0, whole, NUMBER_BYTES):
            first = int.from_bytes(data[at : at + NUMBER_BYTES], "big")
            for number in range(first, first + BATCH_SIZE):
                self.accepted.add(number)

    def _rows(self, connection: sqlite3.Connection, table: str) -> list[int]:
        query = f"SELECT rowid, number FROM {table} WHERE rowid > ? ORDER BY rowid LIMIT ?"  # noqa: S608  # The table names are constants.
        rows = connection.execute(query, (self._read_to[table], ROWS_AT_A_TIME)).fetchall()
        if rows:
            self._read_to[table] = rows[-1][0]
        return [number for _, number in rows]

    def _take(self, numbers: list[int]) -> None:
        """Record handled messages. Their order is checked only within a batch, because batches are concurrent."""
        for number in numbers:
            self.doubled += not self.handled.add(number)
            batch = number - (number & ((1 << PROCESS_BITS) - 1)) % BATCH_SIZE  # the batch's first number
            self.out_of_order += number < self._last_of.get(batch, -1)
            self._last_of[batch] = number


def _whole(bits: bytearray) -> int:
    return int.from_bytes(bits, "little")


# -- the two processes -------------------------------------------------------------------------------------------------

# The sender logs each batch once all of its messages are on disk. The receiver commits each message's number to a
# database, and detects redeliveries with ``zmesh.once`` in the same transaction. A restarted sender uses a new range of
# numbers, because it cannot know which of its last messages were stored.

PAYLOAD_BYTES = 256
TASKS = 10
# The sender pauses when about this many of its messages have not been handled yet. Otherwise, it would fill the disk
# while the receiver is suspended.
AHEAD = 40_000
# The sender waits this long for confirmation that a batch was handled. A crash can lose the confirmation, so after this
# timeout the sender polls the receiver's database instead.
HANDLED_S = 2.0
WAIT_S = 0.05
CHECKPOINT_PAGES = 20_000
ACCEPTED, DATABASE = "accepted", "handled.sqlite"


def recorder(job: Job) -> Callable[[zmesh.AgentMessage], None]:
    """Return a handler that stores each message's number in the table ``handled``. Duplicates go to table ``again``."""
    # The timeout is long because other processes may be writing to the same database.
    connection = sqlite3.connect(Path(job.home) / DATABASE, timeout=START_S)
    connection.execute("PRAGMA journal_mode = WAL")
    # Skip fsync. The test kills processes but never the machine, so the commits survive anyway.
    connection.execute("PRAGMA synchronous = OFF")
    connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
    connection.execute("CREATE TABLE IF NOT EXISTS handled (number INTEGER)")
    connection.execute("CREATE TABLE IF NOT EXISTS again (number INTEGER)")

    def note(message: zmesh.AgentMessage) -> None:
        number = int.from_bytes(message.payload[:NUMBER_BYTES], "big")
        with connection:
            table = "handled" if zmesh.once(connection, message) else "again"
            connection.execute(f"INSERT INTO {table} VALUES (?)", (number,))  # noqa: S608  # The table names are constants.

    return note


def _config(job: Job) -> zmesh.NetworkConfig:
    """With an invitation in ``job.server_key``, the node is a machine of its own, whose name is in ``job.pattern``."""
    if not job.server_key:
        return config_of(job, f"side-{job.number}")
    return config_of(job, job.pattern).with_changes(home=Path(job.home) / job.pattern, join=job.server_key)


@side
async def serve(network: zmesh.AgentNetwork, channel: Channel, _job: Job) -> None:
    """Be the permanent machine."""
    channel.tell(address=network.info().addresses[0], server_key=network.invite(machines=10_000, ephemeral=True))
    await channel.wait_async()


@side_with(_config)
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Record every message that arrives."""
    await network.register_agent(LISTENING, handler=recorder(job))
    announce(network, channel)
    await channel.wait_async()


@side_with(_config)
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Send durable messages until told to stop. Pause whenever the receiver is about ``AHEAD`` messages behind."""
    agent = await network.register_agent(CONNECTING + 1000 * job.count if job.server_key else CONNECTING)
    stop = asyncio.ensure_future(channel.wait_async())
    batches = iter(range(job.count << PROCESS_BITS, (job.count + 1) << PROCESS_BITS, BATCH_SIZE))
    sender = _Sender(agent, batches, stop, job)
    await sender.wait_for_old_backlog()
    await asyncio.gather(*(sender.send_batches() for _ in range(TASKS)))
    channel.tell(stopped=1)
    await channel.wait_async()


class _Sender:
    def __init__(self, agent: zmesh.Agent, batches: Iterator[int], stop: asyncio.Future[None], job: Job) -> None:
        self._agent = agent
        self._batches = batches
        self._stop = stop
        self._process = job.count
        self._database = Path(job.home) / DATABASE
        self._accepted_file = Path(job.home) / ACCEPTED
        self._accepted = os.open(self._accepted_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    async def send_batches(self) -> None:
        """Until told to stop, send a batch, log it, and wait for the handler to catch up."""
        rest = bytes(PAYLOAD_BYTES - NUMBER_BYTES)
        while not self._stop.done():
            first = next(self._batches)
            payloads = (number.to_bytes(NUMBER_BYTES, "big") + rest for number in range(first, first + BATCH_SIZE))
            receipts = await asyncio.gather(*(self._agent.send(LISTENING, each, durable=True) for each in payloads))
            os.write(self._accepted, first.to_bytes(NUMBER_BYTES, "big"))
            try:
                await receipts[-1].handled(HANDLED_S)
            except zmesh.RequestTimeout:
                await self._wait_for_the_handler(first)

    async def wait_for_old_backlog(self) -> None:
        """Wait until the receiver has nearly caught up with the messages of the previous sender process.

        Without this wait, each restart of the sender would add to the backlog.
        """
        data = self._accepted_file.read_bytes()
        last = int.from_bytes(data[len(data) // NUMBER_BYTES * NUMBER_BYTES - NUMBER_BYTES :][:NUMBER_BYTES], "big")
        while self._last_handled() < last - AHEAD and not self._stop.done():
            await asyncio.wait([self._stop], timeout=WAIT_S)

    async def _wait_for_the_handler(self, first: int) -> None:
        own = self._process << PROCESS_BITS
        while first - max(own, self._last_handled()) > AHEAD and not self._stop.done():
            await asyncio.wait([self._stop], timeout=WAIT_S)

    def _last_handled(self) -> int:
        """Return the number of the last handled message. That message may date from before the sender's restart."""
        try:
            with closing(sqlite3.connect(self._database, timeout=0)) as connection:
                row = connection.execute("SELECT number FROM handled ORDER BY rowid DESC LIMIT 1").fetchone()
        except sqlite3.OperationalError:  # A starting receiver has locked the database.
            row = None
        return row[0] if row else 0


RECEIVER, SENDER, SERVER = 0, 1, 2
# This maps each fault to the probability that it is chosen, in percent.
FAULTS = {
    "SIGKILL of the receiver": 30,
    "SIGKILL of the sender": 30,
    "SIGKILL of both at once": 20,
    "SIGSTOP of the receiver": 10,
    "SIGSTOP of the sender": 10,
}
EPHEMERAL_FAULTS = {"SIGKILL of the server": 30, "SIGSTOP of the server": 10, "loss of the sender's disk": 40}
# The sender's disk is lost only this long after another fault, when the server must have all of its messages again.
CALM_S = 20.0
# This is the probability that the pause before a fault is short (``SOON_S``) rather than long (``LATE_S``). Short
# pauses let faults hit processes that are still starting.
SOON = 0.3
SOON_S, LATE_S = (0.2, 2.0), (2.0, 30.0)
# The duration of a suspension is drawn log-uniformly from this range.
STOPPED_S = (1.0, 60.0)
# If no message is handled for this long at the end of the test, the remaining messages count as lost.
STALL_S = 120.0
POLL_S = 0.2
PROGRESS_S = 30.0


class _Soak(CrashingNodes):
    """The sender's and the receiver's processes."""

    def __init__(self) -> None:
        super().__init__()
        self.checker = DeliveryChecker(self.home / ACCEPTED, self.home / DATABASE)

    def start_both(self, loop: str) -> None:
        receiver, sender = (f"tcp://127.0.0.1:{node_port()}" for _ in range(2))
        # Wait until the receiver has created the mesh and its tables.
        self.launch(Job("tests.crashes.durable_messages.receive", loop=loop, listen=receiver, address=sender)).ask()
        self.launch(Job("tests.crashes.durable_messages.send", number=1, loop=loop, listen=sender, address=receiver))

    def start_ephemeral(self, loop: str) -> None:
        here = "tests.crashes.durable_messages"
        self.start(Job(f"{here}.serve", loop=loop, listen=f"tcp://127.0.0.1:{node_port()}"))
        self.launch(Job(f"{here}.receive", loop=loop, pattern="receiver")).ask()
        self.launch(Job(f"{here}.send", loop=loop, pattern="sender"))
        self.processes.append(self.processes.pop(0))

    def replace_sender(self) -> None:
        job = self.processes[SENDER].job
        self.restart(SENDER, count=job.count + 1, pattern=f"sender-{job.count + 1}")
        shutil.rmtree(self.home / job.pattern, ignore_errors=True)

    def journals_bytes(self) -> int:
        """Return the total size of both journal files. The files never shrink, so this is also their peak size."""
        return sum(path.stat().st_size for path in self.home.glob("**/nodes/*/messages.sqlite"))

    def left(self) -> int:
        """Count the messages left in both journals. Call this after both processes have exited."""
        found = 0
        for path in self.home.glob("**/nodes/*/messages.sqlite"):
            with closing(sqlite3.connect(path)) as connection:
                for table in ("outbox", "inbox"):
                    found += connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608  # fixed names
        return found


class _FaultSchedule:
    """Injects random faults. It stops after ``seconds``, or once the count of handled messages reaches ``messages``."""

    def __init__(self, soak: _Soak, rng: random.Random, seconds: float, messages: float) -> None:
        self._soak = soak
        self._rng = rng
        self._until = time.monotonic() + seconds
        self._messages = messages
        self._told_at = self._started = time.monotonic()
        self.weights = FAULTS | (EPHEMERAL_FAULTS if len(soak.processes) > SERVER else {})
        self.faults: Counter[str] = Counter()
        self.stopped_s = 0.0

    def run(self) -> None:
        while not self._is_over():
            gap_s = self._rng.uniform(*(SOON_S if self._rng.random() < SOON else LATE_S))
            if not self._wait(gap_s):
                return
            (fault,) = self._rng.choices(list(self.weights), list(self.weights.values()))
            self._inject(fault)
            self.faults[fault] += 1

    def _inject(self, fault: str) -> None:
        which = RECEIVER if "receiver" in fault else SERVER if "server" in fault else SENDER
        if "disk" in fault:
            time.sleep(CALM_S)
            self._soak.replace_sender()
        elif "STOP" in fault:
            seconds = STOPPED_S[0] * (STOPPED_S[1] / STOPPED_S[0]) ** self._rng.random()
            self._soak.suspend([which])
            time.sleep(seconds)
            self._soak.resume()
            self.stopped_s += seconds
        elif "both" in fault:
            self._soak.crash([RECEIVER, SENDER])
        else:
            self._soak.crash([which])

    def _wait(self, seconds: float) -> bool:
        """Wait for ``seconds``, and restart any process that exits meanwhile. Return False if the test is over."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(min(POLL_S, max(0.0, until - time.monotonic())))
            if self._is_over():
                return False
            self._soak.restart_exited()
            self._tell_progress()
        return True

    def _is_over(self) -> bool:
        return time.monotonic() > self._until or self._soak.checker.handled.count >= self._messages

    def _tell_progress(self) -> None:
        now = time.monotonic()
        if now < self._told_at + PROGRESS_S:
            return
        self._told_at, checker = now, self._soak.checker
        checker.read()
        bad = f"{checker.doubled} applied twice, {checker.out_of_order} out of order"
        print(
            f"{now - self._started:.0f} s: {checker.handled.count:,} handled, {self.faults.total()} faults, {bad}",
            file=sys.stderr,
            flush=True,
        )


def run(seconds: float, messages: float, seed: int, loop: str, *, is_ephemeral: bool = False) -> int:
    """Inject faults, wait for the outstanding messages, and print a report. Return 1 if a guarantee was violated."""
    with _Soak() as soak:
        (soak.start_ephemeral if is_ephemeral else soak.start_both)(loop)
        schedule = _FaultSchedule(soak, random.Random(seed), seconds, messages)
        started = time.monotonic()
        with contextlib.suppress(KeyboardInterrupt):
            schedule.run()
        soak.resume()
        soak.processes[SENDER].order()
        _wait_for_all(soak.checker)
        elapsed_s = time.monotonic() - started
        soak.end()
        return _report(soak, schedule, elapsed_s, seed)


def _wait_for_all(checker: DeliveryChecker) -> None:
    checker.read()
    before, changed = checker.handled.count, time.monotonic()
    while checker.missing and time.monotonic() < changed + STALL_S:
        time.sleep(POLL_S)
        checker.read()
        if checker.handled.count != before:
            before, changed = checker.handled.count, time.monotonic()


def _report(soak: _Soak, schedule: _FaultSchedule, elapsed_s: float, seed: int) -> int:
    checker = soak.checker
    checker.read()
    lines = {
        "seconds, including the final wait": f"{elapsed_s:,.0f}",
        "seed": f"{seed}",
        **{fault: f"{schedule.faults[fault]}" for fault in schedule.weights},
        "unexpected exits": f"{soak.unexpected_exits}",
        "seconds stopped": f"{schedule.stopped_s:,.0f}",
        "sent (`send` returned)": f"{checker.accepted.count:,}",
        "sent and handled": f"{checker.accepted.count - checker.missing:,}",
        "handled, whose `send` was killed before it returned": f"{checker.unlogged:,}",
        "redelivered, and deduplicated by `once`": f"{checker.again:,}",
        "lost": f"{checker.missing}",
        "applied twice": f"{checker.doubled}",
        "out of order": f"{checker.out_of_order}",
        "left in either journal": f"{soak.left()}",
        "handled per second": f"{checker.handled.count / elapsed_s:,.0f}",
        "peak memory of a process, MB": f"{soak.peak_kib / 1024:.0f}",
        "both journals' files, MB": f"{soak.journals_bytes() / 1e6:.0f}",
    }
    show(lines)
    return int(checker.missing > 0 or checker.doubled > 0 or checker.out_of_order > 0)
