"""The conditions of an ordinary day, and the two ends of a case.

A *case* is one way to send: a function for the sender's machine, and one for the receiver's. Each file ``cases_*.py``
lists some in ``CASES``, and ``cases_bare.py`` has the simplest. On each machine, all cases share one process and its
event loop, so blocking calls belong in ``asyncio.to_thread``. The process is killed at the end, so a case need not
close anything.
"""

import asyncio
import enum
import importlib
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

SENDER_HOST = "10.97.0.1"
RECEIVER_HOST = "10.97.0.2"
DISRUPTION_S = 8.0  # The pause, the outage and the late start all take this long.
SLOW_TOTAL_S = 25.0  # A slow receiver needs this long for a whole burst.
INTERVAL_S = 0.2  # Under the other conditions, the sender waits this long between two messages.
EARLY_COUNT = 20  # The sender sends this many messages before the pause, the outage or the late start.
SILENCE_S = 90.0  # A receiver gives up after this long without a message.
POLL_S = 0.2
NUMBER_BYTES = 8


class Condition(enum.StrEnum):
    SLOW = "slow"
    PAUSE = "pause"
    OUTAGE = "outage"
    LATE = "late"


class Workload(NamedTuple):
    count: int
    size_bytes: int


# This burst overflows the buffers that are limited in bytes, and a slow receiver needs more than 5 s for 4 MiB of it.
LARGE_BURST = Workload(250, 64 * 1024)
# This one exceeds a flow control window, and saves CPU time where another case sends the large one to such a receiver.
MEDIUM_BURST = Workload(80, 64 * 1024)
# This one suits a sender that waits for each reply, and therefore fills no buffer.
SMALL_BURST = Workload(50, 1024)
PACED = {
    Condition.PAUSE: Workload(70, 32 * 1024),
    Condition.OUTAGE: Workload(70, 1024),
    Condition.LATE: Workload(30, 1024),
}


@dataclass(frozen=True)
class Case:
    name: str
    send: Callable[[SendingEnd], Awaitable[None]]
    receive: Callable[[ReceivingEnd], Awaitable[None]]
    bare: Case | None = None
    """The equivalent in plain pyzmq, which runs with the same workload."""
    burst: Workload = LARGE_BURST
    """What a slow receiver is sent, as fast as the sender can."""
    drops_by_design: bool = False
    """Whether the API may deliver less than the bare socket. It must still count what it drops."""
    may_repeat: bool = False
    """Whether the API delivers at least once, or in any order."""
    may_reorder: bool = False
    """Whether the API delivers in any order, but without duplicates."""
    fails_fast: bool = False
    """Whether the API raises an error once a node is presumed dead, so that the outage needs the preset "patient"."""

    def workload(self, condition):
        return PACED.get(condition, self.burst)

    def baseline(self, condition):
        """The bare case with this case's workload. Cases with equal baselines share one."""
        count, size_bytes = workload = self.workload(condition)
        return Case(f"{self.bare.name}, {count} x {size_bytes}", self.bare.send, self.bare.receive, burst=workload)


def find_cases(words=""):
    """The cases whose names contain one of these comma-separated words, or that are in ``cases_WORD.py``."""
    found = []
    for path in sorted(Path(__file__).parent.glob("cases_*.py")):
        for case in importlib.import_module(f"tests.ordinary_day.{path.stem}").CASES:
            if any(word in case.name or path.stem == f"cases_{word}" for word in words.split(",")):
                found.append(case)
    return found


class Noticeboard:
    """Passes JSON values between the processes through files, which also works while the cable is out."""

    def __init__(self, directory):
        self.directory = directory
        self._polls = {}

    def _path(self, name):
        return self.directory / f"{name.replace('/', '-')}.json"

    def post(self, name, value=True):
        draft = self._path(name).with_suffix(".draft")
        draft.write_text(json.dumps(value), encoding="utf-8")
        draft.rename(self._path(name))

    def get(self, name):
        path = self._path(name)
        return json.loads(path.read_bytes()) if path.exists() else None

    async def wait_for(self, name):
        if name not in self._polls:
            self._polls[name] = asyncio.create_task(self._poll(name))
        return await asyncio.shield(self._polls[name])

    async def _poll(self, name):
        while (value := self.get(name)) is None:  # noqa: ASYNC110  # Another process writes the file.
            await asyncio.sleep(POLL_S)
        return value


class CaseEnd:
    """What both ends of a case know. The case owns ten ports on each machine, from ``port`` on."""

    def __init__(self, case, condition, port, board):
        self.case = case
        self.name = case.name
        self.condition = condition
        self.workload = case.workload(condition)
        self.port = port
        self.board = board
        self.sender_endpoint = f"tcp://{SENDER_HOST}:{port}"
        self.receiver_endpoint = f"tcp://{RECEIVER_HOST}:{port}"
        self.is_ready = False
        self.error = ""
        # A case sets this to the function with which its API counts the messages that this end has dropped.
        self.count_dropped = lambda: 0

    def report(self):
        return {"dropped": self.count_dropped(), "error": self.error}


class SendingEnd(CaseEnd):
    host = SENDER_HOST

    async def payloads(self):
        """Yield each payload when it is due. A payload is ASCII, and begins with its number."""
        self.is_ready = True
        await self.board.wait_for("start")
        due_at = None
        for number in range(self.workload.count):
            if number == EARLY_COUNT and self.condition is Condition.LATE:
                await self.board.wait_for(f"{self.name} is ready")
            if number == EARLY_COUNT and self.condition is Condition.OUTAGE:
                await self.board.wait_for("unplugged")
            yield str(number).zfill(NUMBER_BYTES).encode().ljust(self.workload.size_bytes, b"x")
            if self.condition is not Condition.SLOW and number >= EARLY_COUNT:
                # A sender that has had to wait catches up.
                due_at = (due_at or time.monotonic()) + INTERVAL_S
                await asyncio.sleep(due_at - time.monotonic())
            elif number % 10 == 0:
                await asyncio.sleep(0)  # A sender that never waits must leave the other cases a turn.

    async def send_all(self, send):
        """Await ``send(payload)`` for each message. This never returns, so the caller's sockets stay open."""
        async for payload in self.payloads():
            await send(payload)
        await asyncio.Event().wait()


class ReceivingEnd(CaseEnd):
    host = RECEIVER_HOST

    def __init__(self, case, condition, port, board):
        super().__init__(case, condition, port, board)
        self.numbers = []
        self.active_at = time.monotonic()

    def ready(self):
        """Declare that every message from now on should arrive."""
        self.is_ready = True
        self.board.post(f"{self.name} is ready")

    async def serve(self):
        """Call ``ready`` for a receiver that has a handler. This never returns, so the caller's sockets stay open."""
        self.ready()
        await asyncio.Event().wait()

    def new_gap_list(self):
        """A list to which the case appends the size of each gap that its API reports."""
        gaps = []
        self.count_dropped = lambda: sum(gaps)
        return gaps

    def record(self, payload):
        """Record a message, and return how many seconds its handler must take. A thread may call this."""
        self.numbers.append(int(payload[:NUMBER_BYTES]))
        self.active_at = time.monotonic()
        if self.condition is Condition.SLOW:
            return SLOW_TOTAL_S / self.workload.count
        if self.condition is Condition.PAUSE and len(self.numbers) == EARLY_COUNT:
            return DISRUPTION_S
        return 0.0

    async def handle(self, payload):
        await asyncio.sleep(self.record(payload))

    def is_finished(self):
        if self.error or self.board.get(f"{self.name} has failed") or time.monotonic() - self.active_at > SILENCE_S:
            return True
        count = self.workload.count
        if count - 1 in self.numbers and not self.case.may_reorder:
            return True
        return len(set(self.numbers)) + self.count_dropped() >= count

    def report(self):
        return super().report() | {"numbers": self.numbers}
