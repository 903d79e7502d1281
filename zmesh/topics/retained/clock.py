"""``SharedClock``: the time by which all servers order retained values, and let them expire."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.enforcer import machine_of
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.messages import CLOCK_TOLERANCE_US, clock_request

COMPARED_MACHINES: Final = 4  # With the server's own, that makes five clocks, of which two may be wrong.
COMPARE_INTERVAL_S: Final = 120.0  # Clocks are compared sooner if this machine's was set, or the servers have changed.
COMPARE_WAIT_S: Final = 1.0  # Requests wait at most this long for a comparison, because a server may be down.


class _OriginBounds(NamedTuple):
    """The range in which a round trip has shown the origin of a machine's clock to be."""

    low_us: float
    high_us: float


class _Comparison(NamedTuple):
    """When the clocks were compared, and this machine's origin and the list of servers at that time."""

    started_at: float
    own_origin_us: float
    servers: list[str]


class SharedClock:
    """The median of a few servers' wall clocks, so that a stored time keeps its meaning when another server takes over.

    A *server* is a node that stores retained values for other nodes. Each server's clock is represented by its
    *origin*: its reading minus this node's monotonic time, in microseconds. The origin stays nearly constant until that
    clock is set. A request to the server gives a lower and an upper bound for its origin.

    The shared origin is clamped between the median of the lower bounds and the median of the upper bounds. So it moves
    only if a majority of the clocks proves it wrong, and never because of a slow reply or a tie. If this server's own
    clock is within ``CLOCK_TOLERANCE_US`` of the shared time, the own clock is used.
    """

    def __init__(self, runtime: NodeRuntime, channel: RetainedChannel) -> None:
        self._runtime = runtime
        self._channel = channel
        self._origin = self._own_origin()
        # The key is a machine's name. The machine that has answered most recently comes last.
        self._bounds: dict[str, _OriginBounds] = {}
        self._last_comparison: _Comparison | None = None
        # ``synchronize`` replaces this placeholder with the task of the latest comparison.
        self._comparing: asyncio.Future[None] = runtime.loop.create_future()

    def _own_origin(self) -> float:
        return self._runtime.wall_ns() / 1000 - self._runtime.clock() * 1e6

    def now_us(self) -> int:
        """Clamp the shared origin to the current bounds, and return the shared time in microseconds since the epoch."""
        own = self._own_origin()
        lows = [own]
        highs = [own]
        for bounds in self._bounds.values():
            lows.append(bounds.low_us)
            highs.append(bounds.high_us)
        # With an even number of clocks, take the medians that give the wider range.
        median_low = sorted(lows)[(len(lows) - 1) // 2]
        median_high = sorted(highs)[len(highs) // 2]
        self._origin = min(max(self._origin, median_low), median_high)
        if abs(self._origin - own) <= CLOCK_TOLERANCE_US:
            return self._runtime.wall_ns() // 1000
        return int(self._origin + self._runtime.clock() * 1e6)

    async def synchronize(self) -> None:
        """Compare the clocks if that is due. Only a server that gets requests does so."""
        now = self._runtime.clock()
        last = self._last_comparison
        # This machine's origin moves when someone sets its wall clock.
        was_set = last is None or abs(self._own_origin() - last.own_origin_us) > CLOCK_TOLERANCE_US
        is_recent = last is not None and now <= last.started_at + COMPARE_INTERVAL_S
        is_outdated = was_set or not is_recent
        # The channel makes a new list whenever the servers change.
        if last is None or is_outdated or last.servers is not self._channel.servers():
            last = self._last_comparison = _Comparison(now, self._own_origin(), self._channel.servers())
            self._comparing = self._runtime.tasks.spawn(self._compare(was_set=was_set))
        wait_until = last.started_at + COMPARE_WAIT_S
        if not self._comparing.done() and now < wait_until:
            await asyncio.wait([self._comparing], timeout=wait_until - now)

    async def _compare(self, *, was_set: bool) -> None:
        """Measure the clocks of a few other machines, through one server on each."""
        servers = {machine_of(server): server for server in self._channel.servers()}
        servers.pop(machine_of(self._runtime.node_id), None)
        compared = list(servers.values())[:COMPARED_MACHINES]
        answered = await asyncio.gather(*map(self._measure, compared))
        # Keep the old bounds of a machine that has not answered, unless this machine's clock has jumped. A jump may
        # mean that this machine was suspended, which stops the monotonic clock, and so invalidates those bounds.
        kept = [(machine, bounds) for machine, bounds in self._bounds.items() if machine in answered or not was_set]
        self._bounds = dict(kept[-COMPARED_MACHINES:])

    async def _measure(self, server: str) -> str | None:
        """Measure a server's clock. Returns the server's machine, or None if it has not answered."""
        sent_at = self._runtime.clock()
        reply = await self._channel.exchange(server, clock_request)
        if reply is None:
            return None
        machine = machine_of(server)
        self._bounds.pop(machine, None)
        # The server has read its clock at some time between the request and the reply.
        reading_us = reply.now_ms * 1000
        self._bounds[machine] = _OriginBounds(reading_us - self._runtime.clock() * 1e6, reading_us - sent_at * 1e6)
        return machine
