"""``SharedClock``: the time by which all servers order retained values, and let them expire."""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf
from typing import Final

from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.enforcer import machine_of
from zmesh.topics.retained.channel import RetainedChannel
from zmesh.topics.retained.messages import CLOCK_TOLERANCE_US, ReadValues

COMPARED_MACHINES: Final = 4  # With the server's own, that makes five clocks, of which two may be wrong.
COMPARE_INTERVAL_S: Final = 120.0  # Clocks are compared sooner if this machine's was set, or the servers have changed.
COMPARE_WAIT_S: Final = 1.0  # Requests wait at most this long for a comparison, because a server may be down.


class SharedClock:
    """The median of a few servers' wall clocks, so that a stored time keeps its meaning when another server takes over.

    Each clock is represented by its *origin*: its reading minus this node's monotonic time, in microseconds. A round
    trip gives two bounds for an origin. The shared origin moves only as far as most clocks prove it wrong, so neither a
    slow reply nor a tie moves it. A server whose own clock agrees with it uses that clock.
    """

    def __init__(self, runtime: NodeRuntime, channel: RetainedChannel) -> None:
        self._runtime = runtime
        self._channel = channel
        self._origin = self._own_origin()
        self._bounds: dict[str, tuple[float, float]] = {}  # by machine, the latest answer last
        # This has the monotonic time of the last comparison, and this machine's origin and the servers at that time.
        self._compared: tuple[float, float, list[str]] = -inf, inf, []
        self._comparing: asyncio.Future[None] = runtime.loop.create_future()

    def _own_origin(self) -> float:
        return self._runtime.wall_ns() / 1000 - self._runtime.clock() * 1e6

    def now_us(self) -> int:
        own = self._own_origin()
        lows, highs = map(sorted, zip((own, own), *self._bounds.values(), strict=True))
        self._origin = min(max(self._origin, lows[(len(lows) - 1) // 2]), highs[len(highs) // 2])
        if abs(self._origin - own) <= CLOCK_TOLERANCE_US:
            return self._runtime.wall_ns() // 1000
        return int(self._origin + self._runtime.clock() * 1e6)

    async def synchronize(self) -> None:
        """Compare the clocks if that is due. Only a server that gets requests does so."""
        now = self._runtime.clock()
        compared_at, origin, servers = self._compared
        was_set = abs(self._own_origin() - origin) > CLOCK_TOLERANCE_US
        if was_set or now > compared_at + COMPARE_INTERVAL_S or servers is not self._channel.servers():
            compared_at = now
            self._compared = now, self._own_origin(), self._channel.servers()
            self._comparing = self._runtime.tasks.spawn(self._compare(was_set=was_set))
        if not self._comparing.done() and now < compared_at + COMPARE_WAIT_S:
            await asyncio.wait([self._comparing], timeout=compared_at + COMPARE_WAIT_S - now)

    async def _compare(self, *, was_set: bool) -> None:
        servers = {machine_of(server): server for server in self._channel.servers()}
        servers.pop(machine_of(self._runtime.node_id), None)
        answered = await asyncio.gather(*map(self._ask, list(servers.values())[:COMPARED_MACHINES]))
        # A silent machine keeps its vote, unless this one may have been suspended, which stops the monotonic clock.
        kept = [each for each in self._bounds.items() if each[0] in answered or not was_set]
        self._bounds = dict(kept[-COMPARED_MACHINES:])

    async def _ask(self, server: str) -> str | None:
        """Return the server's machine if it has answered."""
        sent_at = self._runtime.clock()
        reply = await self._channel.exchange(server, partial(ReadValues, pattern=">", cursors={}))
        if reply is None:
            return None
        machine = machine_of(server)
        self._bounds.pop(machine, None)
        self._bounds[machine] = reply.now_ms * 1000 - self._runtime.clock() * 1e6, reply.now_ms * 1000 - sent_at * 1e6
        return machine
