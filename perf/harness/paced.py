"""Measures the one-way latency of evenly paced messages, for ``--rate`` of ``latency.py`` and ``compare.py``.

A latency counts from when the message was due, so it includes the delay of a sender that falls behind. Each message
carries its run and its number, and the receiver records when it arrived. After the run, the receiver compares those
times with the sender's ``Timetable``. ``paced_ours.py`` and ``paced_rivals.py`` have the senders and receivers.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import json
import os
import struct
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import msgspec

from harness.launcher import IS_WINDOWS, RUN_S, STALL_S, START_S, Channel, Group, Job, Process, SideFailed, Values
from harness.runner import OURS, Measured
from harness.servers import SLOW_CONSUMERS, broker
from harness.usage import CpuTicks, cpu_s, cpu_ticks, quantile

DURATION_S = 2.0  # of a run with ``--scale 1``
AGENTS = 8
PAYLOAD = struct.Struct("<QQ48x")  # the run and the message's number, in 64 bytes


class PacedEvent(msgspec.Struct):
    """The value that is published to topics. It takes about 64 bytes as MessagePack."""

    run: int
    number: int
    celsius: float = 21.5
    note: str = "x" * 25


class Traffic(NamedTuple):
    """The senders and destinations of a case. Consecutive messages go to the destinations in turn."""

    title: str
    senders: int = 1
    destinations: int = 1
    uses_topics: bool = False

    @property
    def lanes(self) -> int:
        """The number of pairs of a sender and a destination. Only the messages of one pair must stay in order."""
        return self.senders * self.destinations


TRAFFIC = {
    "send": Traffic("from one agent to another"),
    "agents": Traffic(f"from {AGENTS} agents to {AGENTS}", AGENTS, AGENTS),
    "topic": Traffic("on a typed topic", uses_topics=True),
    "1000-topics": Traffic("on 1,000 typed topics", destinations=1000, uses_topics=True),
}


class Timetable(NamedTuple):
    """When the messages of a run are due, on one machine's monotonic clock."""

    start_ns: float
    interval_ns: float

    def due_ns(self, number: int) -> float:
        return self.start_ns + number * self.interval_ns


# -- sending -----------------------------------------------------------------------------------------------------------

LEAD_NS = 5_000_000  # The first message is due this long after the timer is created.
GIVE_UP_NS = 1_000_000_000  # A sender that cannot keep up stops this long after its last message was due.
MAX_BURST = 1000  # A late sender checks its time limit after this many messages.
LOOP_RESOLUTION_S = 0.001
# A tick costs 10 to 30 µs of CPU time, so more frequent ones would occupy most of a core. Above 10,000 per second, a
# tick sends all messages that are due, and a latency includes the wait for that tick.
MIN_TICK_NS = 100_000
# A sender waits this long before it reports, so that the script does not take a core from the last messages.
SETTLE_S = 0.05
TFD_TIMER_ABSTIME = 1

# The arguments are the run and the message's number.
Send = Callable[[int, int], Awaitable[object]]


def open_timer(timetable: Timetable) -> int | None:
    """Return a timerfd that becomes readable at each tick, or None if the system has none."""
    if IS_WINDOWS:
        return None
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "timerfd_create"):
        return None
    descriptor: int = libc.timerfd_create(time.CLOCK_MONOTONIC, 0)
    if descriptor < 0:
        return None
    tick_ns = max(MIN_TICK_NS, int(timetable.interval_ns))
    times = (ctypes.c_long * 4)(*divmod(tick_ns, 10**9), *divmod(int(timetable.start_ns), 10**9))
    libc.timerfd_settime(descriptor, TFD_TIMER_ABSTIME, times, None)
    return descriptor


@contextmanager
def _ticking(timetable: Timetable, is_blocking: bool) -> Iterator[Callable[[int], Awaitable[None]]]:
    """Yield a function that waits for the next tick. Its argument is the number of the next message.

    An event loop's own timers are only the fallback, because they would send a burst each millisecond.
    """

    async def sleep(number: int) -> None:
        await asyncio.sleep(max(LOOP_RESOLUTION_S, (timetable.due_ns(number) - time.monotonic_ns()) / 1e9))

    descriptor = open_timer(timetable)
    if descriptor is None:
        yield sleep
        return
    read = partial(os.read, descriptor, 8)
    ticked = asyncio.Event()

    def on_tick() -> None:
        read()
        ticked.set()

    async def wait(_number: int) -> None:
        if is_blocking:
            read()
        else:
            await ticked.wait()
            ticked.clear()

    loop = asyncio.get_running_loop()
    # uvloop makes each descriptor that it watches non-blocking.
    if not is_blocking:
        loop.add_reader(descriptor, on_tick)
    try:
        yield wait
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)


async def pace(send: Send, run: int, rate: int, count: int, *, is_blocking: bool = False) -> Values:
    """Send each of ``count`` messages when it is due. A blocking library is spared the cost of the event loop."""
    cpu_before_s = time.process_time()
    start_ns = time.monotonic_ns() + LEAD_NS
    interval_ns = max(1, 10**9 // rate)
    timetable = Timetable(start_ns, interval_ns)
    give_up_ns = timetable.due_ns(count) + GIVE_UP_NS
    sent = 0
    with _ticking(timetable, is_blocking) as next_tick:
        while sent < count:
            await next_tick(sent)
            now_ns = time.monotonic_ns()
            due = min((now_ns - start_ns) // interval_ns + 1, count, sent + MAX_BURST)
            while sent < due:
                await send(run, sent)
                sent += 1
            if now_ns > give_up_ns:
                break
    await asyncio.sleep(SETTLE_S)
    return {"timetable": timetable, "sent": sent, "cpu_s": time.process_time() - cpu_before_s}


async def obey_as_sender(channel: Channel, send: Send, *, is_blocking: bool = False) -> None:
    channel.tell(ready=1)
    while command := await channel.next_command():
        channel.tell(**await pace(send, *json.loads(command), is_blocking=is_blocking))


# -- receiving ---------------------------------------------------------------------------------------------------------


class ArrivalLog:
    """Records when messages arrive. Any thread may record, and a ``PacedPair`` calls the coroutine methods."""

    def __init__(self, clock: Callable[[], int] = time.monotonic_ns) -> None:
        self._clock = clock
        self._run_ids = itertools.count()
        # Numbers and arrival times alternate in an array, because a list of tuples would cause garbage collections.
        self._runs: dict[int, array[int]] = {}

    def record(self, run: int, number: int) -> None:
        arrivals = self._runs.get(run)
        if arrivals is not None:
            arrivals.extend((number, self._clock()))

    async def begin(self) -> Values:
        run = next(self._run_ids)
        self._runs[run] = array("q")
        return {"run": run, "cpu_s": time.process_time()}

    async def wait(self, run: int, sent: int, quiet_s: float) -> float:
        """Wait until all messages have arrived, or none has for ``quiet_s``. Return this process's CPU time."""
        arrivals = self._runs[run]
        deadline = time.monotonic() + quiet_s
        while len(arrivals) < 2 * sent and time.monotonic() < deadline:
            before = len(arrivals)
            await asyncio.sleep(SETTLE_S)
            if len(arrivals) > before:
                deadline = time.monotonic() + quiet_s
        return time.process_time()

    async def finish(self, run: int, sent: int, lanes: int, start_ns: float, interval_ns: float) -> Measured:
        """Forget a run, and return its results. They are empty if nothing has arrived."""
        timetable = Timetable(start_ns, interval_ns)
        arrivals = self._runs.pop(run).tolist()
        latencies_us: dict[int, float] = {}
        highest = [-1] * lanes
        disordered = 0
        for number, arrived_ns in zip(arrivals[::2], arrivals[1::2], strict=True):
            latencies_us.setdefault(number, (arrived_ns - timetable.due_ns(number)) / 1000)
            if number > highest[number % lanes]:
                highest[number % lanes] = number
            else:
                disordered += 1
        if not latencies_us:
            return {}
        shares = {"p50_us": 0.5, "p99_us": 0.99, "max_us": 1}
        percentiles = {name: quantile(latencies_us.values(), share) for name, share in shares.items()}
        return percentiles | {"lost": sent - len(latencies_us), "disordered_messages": disordered}

    async def now_ns(self) -> int:
        return self._clock()

    async def ticks(self) -> CpuTicks:
        return cpu_ticks()

    async def answer(self, command: str | bytes) -> object:
        """Run a command, which is the JSON list ``[METHOD, ARGUMENTS]``."""
        name, arguments = json.loads(command)
        methods: list[Callable[..., Awaitable[object]]] = [self.begin, self.wait, self.finish, self.now_ns, self.ticks]
        return await {method.__name__: method for method in methods}[name](*arguments)

    async def obey(self, channel: Channel) -> None:
        while command := await channel.next_command():
            channel.tell(result=await self.answer(command))


# -- a run -------------------------------------------------------------------------------------------------------------

WARMUP_RATE = 2000
WARMUP_MESSAGES = 200
IDLE_SAMPLE_S = 0.3
CLOCK_PROBES = 20
MAX_STRETCH = 7.5  # A run at a low rate is at most this many times as long as the others.


def message_count(rate: int, duration_s: float, min_rate: int) -> int:
    """Return the size of a run. Below ``min_rate``, the run is stretched to get as many samples as at that rate."""
    return max(1, round(min(max(rate, min_rate), rate * MAX_STRETCH) * duration_s))


class ClockOffset(NamedTuple):
    """How far the receiver's clock was ahead at the sender's time ``at_ns``, give or take ``error_ns``."""

    at_ns: float
    ahead_ns: float = 0
    error_ns: float = 0


async def estimate_offset(
    remote_clock: Callable[[], Awaitable[int]], clock: Callable[[], int] = time.monotonic_ns
) -> ClockOffset:
    """Assume that the remote clock was read halfway through the fastest round trip (Cristian's algorithm)."""
    probes = []
    for _ in range(CLOCK_PROBES):
        asked_ns = clock()
        remote_ns = await remote_clock()
        half_ns = (clock() - asked_ns) / 2
        probes.append(ClockOffset(asked_ns + half_ns, remote_ns - asked_ns - half_ns, half_ns))
    return min(probes, key=lambda probe: probe.error_ns)


def on_remote_clock(timetable: Timetable, before: ClockOffset, after: ClockOffset) -> Timetable:
    """Convert the sender's timetable to the receiver's clock, which may also run at another speed."""
    drift = (after.ahead_ns - before.ahead_ns) / (after.at_ns - before.at_ns)
    ahead_ns = before.ahead_ns + drift * (timetable.start_ns - before.at_ns)
    return Timetable(timetable.start_ns + ahead_ns, timetable.interval_ns * (1 + drift))


class PacedPair(ABC):
    """Conducts the runs of a sender and a receiver. Subclasses know how to reach the two."""

    def __init__(self, traffic: Traffic) -> None:
        self._lanes = traffic.lanes

    @abstractmethod
    async def send(self, run: int, rate: int, count: int) -> Values:
        """Call ``pace`` in the sender."""

    @abstractmethod
    async def call(self, method: Callable[..., object], *arguments: object) -> Any:
        """Call a method of the receiver's ``ArrivalLog``."""

    @abstractmethod
    async def clock_offset(self) -> ClockOffset:
        """Compare the receiver's clock with the sender's."""

    async def measure(self, rates: Sequence[int], duration_s: float, min_rate: int = 0) -> list[Measured]:
        """Warm up, and return the results of one run at each rate. See ``message_count`` for ``min_rate``."""
        await self._warm_up()
        ticks = await self._ticks()
        await asyncio.sleep(IDLE_SAMPLE_S)
        busy = max(map(CpuTicks.busy_percent_since, await self._ticks(), ticks, strict=True))
        results: list[Measured] = []
        for rate in rates:
            ticks = await self._ticks()
            measured = await self._run(rate, message_count(rate, duration_s, min_rate))
            if not measured:
                raise SideFailed(f"no message arrived at {rate:,} per second")
            stolen = max(map(CpuTicks.stolen_percent_since, await self._ticks(), ticks, strict=True))
            results.append({**measured, "others_cpu_percent": busy, "stolen_cpu_percent": stolen})
        return results

    async def _warm_up(self) -> None:
        """Wait until the connection and the subscription work, and then use every lane."""
        deadline = time.monotonic() + START_S
        quiet_s = SETTLE_S
        while not await self._run(WARMUP_RATE, 1, quiet_s):
            if time.monotonic() > deadline:
                raise SideFailed(f"no warm-up message arrived within {START_S:g} s")
            quiet_s += SETTLE_S
        await self._run(WARMUP_RATE, max(WARMUP_MESSAGES, self._lanes))

    async def _ticks(self) -> list[CpuTicks]:
        return [cpu_ticks(), CpuTicks(*await self.call(ArrivalLog.ticks))]

    async def _run(self, rate: int, count: int, quiet_s: float = STALL_S) -> Measured:
        before = await self.clock_offset()
        begun = await self.call(ArrivalLog.begin)
        run = begun["run"]
        report = await self.send(run, rate, count)
        sent = report["sent"]
        receiver_cpu_s = await self.call(ArrivalLog.wait, run, sent, quiet_s) - begun["cpu_s"]
        after = await self.clock_offset()
        timetable = on_remote_clock(Timetable(*report["timetable"]), before, after)
        measured: dict[str, float] = await self.call(ArrivalLog.finish, run, sent, self._lanes, *timetable)
        if measured:
            measured["unsent_messages"] = count - sent
            measured["cpu_us_total"] = (report["cpu_s"] + receiver_cpu_s) / sent * 1e6
            if before.error_ns:
                measured["clock_error_us"] = max(before.error_ns, after.error_ns) / 1000
        return measured


class LocalPacedPair(PacedPair):
    """Two child processes, which share a clock. A broker's CPU time is added to the sender's."""

    def __init__(self, sender: Process, receiver: Process, broker_pids: Sequence[int]) -> None:
        super().__init__(TRAFFIC[sender.job.pattern])
        self._sender = sender
        self._receiver = receiver
        self._broker_pids = broker_pids

    async def send(self, run: int, rate: int, count: int) -> Values:
        before_s = sum(map(cpu_s, self._broker_pids))
        report = self._sender.order(json.dumps([run, rate, count]), count / rate + RUN_S)
        report["cpu_s"] += sum(map(cpu_s, self._broker_pids)) - before_s
        return report

    async def call(self, method: Callable[..., object], *arguments: object) -> Any:
        return self._receiver.order(json.dumps([method.__name__, arguments]))["result"]

    async def clock_offset(self) -> ClockOffset:
        return ClockOffset(time.monotonic_ns())


# A system's roles have this prefix, followed by "send" or "receive".
ROLES = {
    OURS: "paced_ours.",
    "pyzmq": "paced_rivals.pyzmq_",
    "nats-py": "paced_rivals.nats_",
    "eclipse-zenoh": "paced_rivals.zenoh_",
}


def measure_locally(system: str, job: Job, rates: Sequence[int], min_rate: int = 0) -> list[Measured]:
    """Start a system's processes for the traffic ``job.pattern``, and measure each rate for ``job.duration_s``.

    Do not call this inside ``forking``, whose frozen heap would hide the pauses of the garbage collector.
    """
    with ExitStack() as stack:
        broker_pids = []
        if system == "nats-py":
            port, pid = stack.enter_context(broker("nats", SLOW_CONSUMERS))
            job = replace(job, address=str(port))
            broker_pids.append(pid)
        group = stack.enter_context(Group(ends_by_kill=True))
        receiver = group.start(replace(job, role=f"{ROLES[system]}receive"))
        sender = group.start(replace(job, role=f"{ROLES[system]}send"))
        # ``asyncio.run`` would postpone Ctrl-C while this process blocks on a pipe.
        loop = asyncio.new_event_loop()
        stack.callback(loop.close)
        pair = LocalPacedPair(sender, receiver, broker_pids)
        return loop.run_until_complete(pair.measure(rates, job.duration_s, min_rate))
