"""``perf/durable.py --soak``: a sender and a receiver of durable messages, killed and stopped at random moments.

Nothing may be lost, handled twice, or out of order.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import random
import signal
import sqlite3
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import zmesh
from harness.mesh import CONNECTING, LISTENING, announce, side
from harness.runner import START_S, Channel, Job, Process, Role, SideFailed
from harness.servers import node_port

# -- the ledger: what is missing, doubled or out of order --------------------------------------------------------------

# The upper 32 bits of a number say which sending process it is from. Each process counts from 0, so one bit for each
# number is enough: ten million take 1.2 MB. Reading goes on where it stopped.

NUMBER_BYTES = 8
PROCESS_BITS = 32
CROWD = 250  # messages sent at once by one task, and written down by the first of them
ROWS_AT_A_TIME = 100_000


class Numbers:
    """A set of numbers, a bit each, that says whether what is added was there."""

    def __init__(self) -> None:
        self._bits: dict[int, bytearray] = {}  # by process
        self.count = 0

    def add(self, number: int) -> bool:
        """Whether it is new."""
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
        """How many of these are not among the others."""
        return sum(
            (_whole(bits) & ~_whole(others._bits.get(process, bytearray()))).bit_count()
            for process, bits in self._bits.items()
        )


class Ledger:
    """Reads what is new in the sender's file of what ``send`` has returned for, and in the receiver's database."""

    def __init__(self, accepted: Path, database: Path) -> None:
        self._accepted_file = accepted
        self._database = database
        self._read_to = {"handled": 0, "again": 0}
        self._accepted_bytes = 0
        self._last_of: dict[int, int] = {}  # by crowd
        self.accepted, self.handled = Numbers(), Numbers()
        self.doubled = self.out_of_order = self.again = 0

    def read(self) -> None:
        """Take in what has come since the last call."""
        self._read_accepted()
        with closing(sqlite3.connect(self._database)) as connection:
            while numbers := self._rows(connection, "handled"):
                self._take(numbers)
            while numbers := self._rows(connection, "again"):
                self.again += len(numbers)

    @property
    def missing(self) -> int:
        """Accepted, and not handled."""
        return self.accepted.without(self.handled)

    @property
    def unasked(self) -> int:
        """Handled, though its ``send`` had not returned when its process was killed."""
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
            for number in range(first, first + CROWD):
                self.accepted.add(number)

    def _rows(self, connection: sqlite3.Connection, table: str) -> list[int]:
        query = f"SELECT rowid, number FROM {table} WHERE rowid > ? ORDER BY rowid LIMIT ?"  # noqa: S608  # one of two names
        rows = connection.execute(query, (self._read_to[table], ROWS_AT_A_TIME)).fetchall()
        if rows:
            self._read_to[table] = rows[-1][0]
        return [number for _, number in rows]

    def _take(self, numbers: list[int]) -> None:
        """A crowd's messages are sent in their order; those of different crowds are in none."""
        for number in numbers:
            self.doubled += not self.handled.add(number)
            crowd = number - (number & ((1 << PROCESS_BITS) - 1)) % CROWD  # its first number
            self.out_of_order += number < self._last_of.get(crowd, -1)
            self._last_of[crowd] = number


def _whole(bits: bytearray) -> int:
    return int.from_bytes(bits, "little")


# -- the two processes -------------------------------------------------------------------------------------------------

# The sender writes each number into a file once ``send`` has returned, which means that it is on the disk. The receiver
# commits each number to its own database, together with the mark of ``zmesh.once``. A process that was killed leaves
# numbers of which nobody knows whether they were stored. They are never sent again, since its successor has numbers of
# its own.

PAYLOAD_BYTES = 256
TASKS = 10
AHEAD = 40_000  # messages that a sender may be ahead of the handler: so that a stopped receiver fills no disk
HANDLED_S = 2.0  # what is said of handled messages may be lost with a process: then no longer
WAIT_S = 0.05
CHECKPOINT_PAGES = 20_000
ACCEPTED, DATABASE = "accepted", "handled.sqlite"


def noting(job: Job) -> Callable[[zmesh.AgentMessage], None]:
    """A handler that notes each number, once, in a transaction; and those that it was handed again."""
    connection = sqlite3.connect(Path(job.home) / DATABASE, timeout=START_S)  # other processes may write there too
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = OFF")  # a commit outlives the process: machines are not killed here
    connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
    connection.execute("CREATE TABLE IF NOT EXISTS handled (number INTEGER)")
    connection.execute("CREATE TABLE IF NOT EXISTS again (number INTEGER)")

    def note(message: zmesh.AgentMessage) -> None:
        number = int.from_bytes(message.payload[:NUMBER_BYTES], "big")
        with connection:
            table = "handled" if zmesh.once(connection, message) else "again"
            connection.execute(f"INSERT INTO {table} VALUES (?)", (number,))  # noqa: S608  # one of two names

    return note


@side
async def receive(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Notes what is sent."""
    await network.register_agent(LISTENING, handler=noting(job))
    announce(network, channel)
    await channel.wait_async()


@side
async def send(network: zmesh.AgentNetwork, channel: Channel, job: Job) -> None:
    """Sends until told to stop, a bounded number of messages ahead of the handler."""
    agent = await network.register_agent(CONNECTING)
    stop = asyncio.ensure_future(channel.wait_async())
    crowds = iter(range(job.count << PROCESS_BITS, (job.count + 1) << PROCESS_BITS, CROWD))
    sender = _Sender(agent, crowds, stop, job)
    await sender.wait_for_the_one_before()
    await asyncio.gather(*(sender.send_crowds() for _ in range(TASKS)))
    channel.tell(stopped=1)
    await channel.wait_async()


class _Sender:
    def __init__(self, agent: zmesh.Agent, crowds: Iterator[int], stop: asyncio.Future[None], job: Job) -> None:
        self._agent = agent
        self._crowds = crowds
        self._stop = stop
        self._process = job.count
        self._database = Path(job.home) / DATABASE
        self._accepted_file = Path(job.home) / ACCEPTED
        self._accepted = os.open(self._accepted_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    async def send_crowds(self) -> None:
        """One of the tasks: a crowd, a note of it, a wait, until told to stop."""
        rest = bytes(PAYLOAD_BYTES - NUMBER_BYTES)
        while not self._stop.done():
            first = next(self._crowds)
            payloads = (number.to_bytes(NUMBER_BYTES, "big") + rest for number in range(first, first + CROWD))
            receipts = await asyncio.gather(*(self._agent.send(LISTENING, each, durable=True) for each in payloads))
            os.write(self._accepted, first.to_bytes(NUMBER_BYTES, "big"))
            try:
                await receipts[-1].handled(HANDLED_S)
            except zmesh.RequestTimeout:
                await self._wait_for_the_handler(first)

    async def wait_for_the_one_before(self) -> None:
        """Until little is left of what the process before this one has sent: else each would leave some more."""
        data = self._accepted_file.read_bytes()
        last = int.from_bytes(data[len(data) // NUMBER_BYTES * NUMBER_BYTES - NUMBER_BYTES :][:NUMBER_BYTES], "big")
        while self._last_handled() < last - AHEAD and not self._stop.done():
            await asyncio.wait([self._stop], timeout=WAIT_S)

    async def _wait_for_the_handler(self, first: int) -> None:
        own = self._process << PROCESS_BITS
        while first - max(own, self._last_handled()) > AHEAD and not self._stop.done():
            await asyncio.wait([self._stop], timeout=WAIT_S)

    def _last_handled(self) -> int:
        """The last number that was handled, of this process or of one before it."""
        try:
            with closing(sqlite3.connect(self._database, timeout=0)) as connection:
                row = connection.execute("SELECT number FROM handled ORDER BY rowid DESC LIMIT 1").fetchone()
        except sqlite3.OperationalError:  # the receiver is starting, and has it to itself
            row = None
        return row[0] if row else 0


RECEIVER, SENDER = 0, 1
FAULTS = {  # and how often each comes, in a hundred
    "SIGKILL of the receiver": 30,
    "SIGKILL of the sender": 30,
    "SIGKILL of both at once": 20,
    "SIGSTOP of the receiver": 10,
    "SIGSTOP of the sender": 10,
}
SOON = 0.3  # of the faults come 0.2 to 2 s after the one before, when processes are starting still
SOON_S, LATE_S = (0.2, 2.0), (2.0, 30.0)
STOPPED_S = (1.0, 60.0)  # drawn so that each doubling is as likely
STALL_S = 120.0  # nothing new handled for so long: what is missing is lost
POLL_S = 0.2
PROGRESS_S = 30.0
MOST_ENDED = 10  # by themselves: a port may be taken while its node is dead


class _Soak:
    """Both processes, whichever they are just now."""

    def __init__(self, home: str, loop: str) -> None:
        self._home = Path(home)
        self.peak_kb = 0
        self.ended = 0  # by themselves
        self.ledger = Ledger(self._home / ACCEPTED, self._home / DATABASE)
        addresses = [f"tcp://127.0.0.1:{port}" for port in (node_port(), node_port())]
        job = Job("soak.receive", 0, PAYLOAD_BYTES, 0, loop=loop, home=home)
        self._jobs = [
            dataclasses.replace(job, listen=addresses[0], address=addresses[1]),
            dataclasses.replace(job, role="soak.send", number=1, listen=addresses[1], address=addresses[0]),
        ]
        self.processes = [Process(self._jobs[RECEIVER])]
        self.processes[RECEIVER].ask(START_S)  # the mesh is made, and the tables are
        self.processes.append(Process(self._jobs[SENDER]))

    def kill(self, *which: int) -> None:
        """End them at once, and start them again."""
        self.look_at_memory()
        for one in which:
            self.processes[one].kill()
        for one in which:
            self.processes[one].__exit__(None, None, None)
            self._jobs[one] = dataclasses.replace(self._jobs[one], count=self._jobs[one].count + 1)
            self.processes[one] = Process(self._jobs[one])

    def stop(self, which: int, seconds: float) -> None:
        """Let one stand still for so long."""
        self.processes[which].signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.processes[which].signal(signal.SIGCONT)

    def start_ended(self) -> None:
        """Start again what has ended by itself: it has said why. Raises ``SideFailed`` where that goes on and on."""
        for one, process in enumerate(self.processes):
            if process.is_running:
                continue
            self.ended += 1
            if self.ended > MOST_ENDED:
                raise SideFailed("sides of the soak end by themselves, again and again")
            self.kill(one)

    def look_at_memory(self) -> None:
        """Note the most that a process has had resident."""
        for process in self.processes:
            with contextlib.suppress(OSError, StopIteration):
                lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
                line = next(line for line in lines if line.startswith("VmHWM"))
                self.peak_kb = max(self.peak_kb, int(line.split()[1]))

    def end(self) -> None:
        """Let both close."""
        self.look_at_memory()
        for process in self.processes:
            with contextlib.suppress(SideFailed):
                process.tell()
            process.__exit__(None, None, None)

    def journals_bytes(self) -> int:
        """The size of both journals' files, which never shrink."""
        return sum(path.stat().st_size for path in self._home.glob("*/nodes/*/messages.sqlite"))

    def left(self) -> int:
        """Messages in either journal, once both processes have closed."""
        found = 0
        for path in self._home.glob("*/nodes/*/messages.sqlite"):
            with closing(sqlite3.connect(path)) as connection:
                for table in ("outbox", "inbox"):
                    found += connection.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608  # as said
        return found


class _Course:
    """What happens when: faults until the time is over, the number is reached, or somebody interrupts."""

    def __init__(self, soak: _Soak, chance: random.Random, seconds: float, messages: float) -> None:
        self._soak = soak
        self._chance = chance
        self._until = time.monotonic() + seconds
        self._messages = messages
        self._told_at = self._started = time.monotonic()
        self.faults: Counter[str] = Counter()
        self.stopped_s = 0.0

    def run(self) -> None:
        """Return when no more faults shall come."""
        while not self._is_over():
            gap_s = self._chance.uniform(*(SOON_S if self._chance.random() < SOON else LATE_S))
            if not self._wait(gap_s):
                return
            (fault,) = self._chance.choices(list(FAULTS), list(FAULTS.values()))
            self._inflict(fault)
            self.faults[fault] += 1

    def _inflict(self, fault: str) -> None:
        which = RECEIVER if "receiver" in fault else SENDER
        if "STOP" in fault:
            seconds = STOPPED_S[0] * (STOPPED_S[1] / STOPPED_S[0]) ** self._chance.random()
            self._soak.stop(which, seconds)
            self.stopped_s += seconds
        elif "both" in fault:
            self._soak.kill(RECEIVER, SENDER)
        else:
            self._soak.kill(which)

    def _wait(self, seconds: float) -> bool:
        """Whether the time has passed, and nothing is over meanwhile."""
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            time.sleep(min(POLL_S, max(0.0, until - time.monotonic())))
            if self._is_over():
                return False
            self._soak.start_ended()
            self._tell_progress()
        return True

    def _is_over(self) -> bool:
        return time.monotonic() > self._until or self._soak.ledger.handled.count >= self._messages

    def _tell_progress(self) -> None:
        now = time.monotonic()
        if now < self._told_at + PROGRESS_S:
            return
        self._told_at, ledger = now, self._soak.ledger
        ledger.read()
        bad = f"{ledger.doubled} doubled, {ledger.out_of_order} out of order"
        print(
            f"{now - self._started:.0f} s: {ledger.handled.count:,} handled, {sum(self.faults.values())} faults, {bad}",
            file=sys.stderr,
            flush=True,
        )


def run(seconds: float, messages: float, seed: int, loop: str) -> int:
    """Let faults happen, wait for what is missing, and report. 1 where something was lost, doubled or out of order.

    SIGTERM ends the faults early, and the rest is as ever.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="zmesh-soak-") as home:
        soak = _Soak(home, loop)
        try:
            course = _Course(soak, random.Random(seed), seconds, messages)  # the moments need not be secret
            started = time.monotonic()
            with contextlib.suppress(KeyboardInterrupt):
                course.run()
            for process in soak.processes:
                process.signal(signal.SIGCONT)
            soak.processes[SENDER].tell()
            soak.processes[SENDER].ask(START_S)
            _wait_for_all(soak.ledger)
            elapsed_s = time.monotonic() - started
        finally:
            soak.end()
        return _report(soak, course, elapsed_s, seed)


def _wait_for_all(ledger: Ledger) -> None:
    ledger.read()
    before, changed = ledger.handled.count, time.monotonic()
    while ledger.missing and time.monotonic() < changed + STALL_S:
        time.sleep(POLL_S)
        ledger.read()
        if ledger.handled.count != before:
            before, changed = ledger.handled.count, time.monotonic()


def _report(soak: _Soak, course: _Course, elapsed_s: float, seed: int) -> int:
    ledger = soak.ledger
    ledger.read()
    lines = {
        "seconds, the wait at the end included": f"{elapsed_s:,.0f}",
        "seed": f"{seed}",
        **{fault: f"{course.faults[fault]}" for fault in FAULTS},
        "processes that ended by themselves": f"{soak.ended}",
        "seconds stopped": f"{course.stopped_s:,.0f}",
        "sent (`send` returned)": f"{ledger.accepted.count:,}",
        "handled of these": f"{ledger.accepted.count - ledger.missing:,}",
        "handled, whose `send` was killed before it returned": f"{ledger.unasked:,}",
        "handed out again after a kill, and left alone by `once`": f"{ledger.again:,}",
        "lost": f"{ledger.missing}",
        "doubled": f"{ledger.doubled}",
        "out of order": f"{ledger.out_of_order}",
        "left in either journal": f"{soak.left()}",
        "handled a second": f"{ledger.handled.count / elapsed_s:,.0f}",
        "most memory of a process, MB": f"{soak.peak_kb / 1024:.0f}",
        "both journals' files, MB": f"{soak.journals_bytes() / 1e6:.0f}",
    }
    for name, value in lines.items():
        print(f"| {name} | {value} |", flush=True)
    return int(ledger.missing > 0 or ledger.doubled > 0 or ledger.out_of_order > 0)


ROLES: dict[str, Role] = {
    "soak.receive": receive,
    "soak.send": send,
}
