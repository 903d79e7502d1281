"""``NodeRuntime``: the name, loop, clocks, limits, access rules, counters and losses that all message code shares."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from functools import cached_property
from math import inf
from typing import Final

from zmesh.base.agent_names import AgentNames
from zmesh.base.clock_steps import ClockSteps
from zmesh.base.function_history import HistoryRecorder
from zmesh.base.incidents import IncidentKind, IncidentLog
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.timers import IDLE_INTERVAL_S, Timers
from zmesh.base.records import RecentAgents
from zmesh.base.statistics import Counters, DurationCounter
from zmesh.errors import ProtocolViolation, Refused
from zmesh.messaging.losses import Losses
from zmesh.messaging.send_meter import SendMeter
from zmesh.messaging.socket_waits import MIN_STALL_S, SocketWaits
from zmesh.messaging.tracing import Tracing
from zmesh.registry.registrations import OwnRegistrations
from zmesh.security.crypto.sealing import Sealer
from zmesh.security.policy.enforcer import AccessControl, EmptyDirectory
from zmesh.transport.interfaces import Transports

SDK: Final = "opentelemetry.sdk.trace"  # A program that imports this module probably wants tracing.
# For this long after the program has imported OpenTelemetry's SDK, the node checks frequently whether a tracer provider
# has been set. Afterwards, it checks once per idle interval.
FAST_POLLING_S: Final = 10.0


class NodeRuntime:
    """The services that all messaging code of a node shares. Used on the loop's thread.

    Components get one ``NodeRuntime`` instead of a dozen arguments. It holds the node's identity, the event loop,
    clocks, timers, limits, the access policy, counters and the loss log. Because time and sockets come only from here,
    the same code runs on real sockets and in the simulator.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        transports: Transports,
        node_id: str,
        incarnation: int,
        window_bytes: int,
        max_message_bytes: int,
        incidents: IncidentLog,
        access: AccessControl | None = None,
        sealer: Sealer | None = None,
        least_wait_s: float = 0.0,
        idle_interval_s: float = IDLE_INTERVAL_S,
        agent_names: AgentNames | None = None,
    ) -> None:
        """Without ``access`` everything is allowed.

        Without a ``sealer``, *sealed* (end-to-end encrypted) messages cannot be sent or opened.
        ``least_wait_s`` is the minimum for timeouts.
        """
        self.loop = loop
        self.transports = transports
        self.clock = transports.clock
        self.wall_ns = transports.wall_ns
        self.node_id = node_id
        self.incarnation = incarnation
        # A sender or publisher may be this far ahead of its receivers.
        self.window_bytes = window_bytes
        self.max_message_bytes = max_message_bytes
        self.access = access or AccessControl(node_id, EmptyDirectory(), lambda name, certificate: ())
        self.sealer = sealer
        self.agent_names = agent_names or AgentNames()
        self.least_wait_s = least_wait_s
        # Slower heartbeats slow down the whole control plane, so the timeouts that depend on it grow by this factor.
        self.timeout_scale = idle_interval_s / IDLE_INTERVAL_S
        self.max_block_s = 0.0  # A hang watchdog lets a job block the loop for this long, so leases must last longer.
        self.statistics = Counters()
        # The ids of the agents that are busy, or have just had a message or a failure: see ``Mailboxes.busy``.
        self.active_agents: dict[int, None] = {}
        self.send_meter = SendMeter(self.clock)
        # This node's workers count their finished jobs here.
        self.ended_jobs = {"done": 0, "failed": 0}
        self.history = HistoryRecorder(self.clock, self.wall_ms)
        self.loop_delays = DurationCounter()
        self.losses = Losses(loop, node_id, self.statistics, self.wall_ms, self.agent_names)
        self.registrations = OwnRegistrations()
        # This gets the sender, incarnation, agents version and newest agents of a frame: see ``ExpectedRecords.heard``.
        self.on_agents_version: Callable[[str, int, int, RecentAgents | None], None] = lambda *_: None
        self.tracing = Tracing(node_id)
        self._sdk_first_seen_at = inf
        self.incidents = incidents
        self.tasks = Tasks(incidents)  # These tasks are cancelled when the node leaves.
        self.on_close: list[Callable[[], None]] = []  # These run after the tasks end, and before the links close.
        # Each of these clears a cache whose keys are group names, and which would otherwise outlive its topics.
        self.group_caches: list[Callable[[], None]] = [self.access.clear_publishers]
        self.timers = Timers(
            loop,
            self.clock,
            lambda name, error: self.tasks.failed(name, error, ", and will be restarted"),
            idle_interval_s,
        )
        self.socket_waits = SocketWaits(loop, self.clock, self.timers)
        self.timers.on_fire.append(self._record_delay)

    def wall_ms(self) -> int:
        """The wall clock, in ms since the epoch."""
        return self.wall_ns() // 1_000_000

    def clear_group_caches(self) -> None:
        for clear in self.group_caches:
            clear()

    @cached_property
    def clock_steps(self) -> ClockSteps:
        """Tracks the jumps of the wall clock, starting when this property is first read.

        Read the property before storing a time that must be corrected for later jumps.
        """
        return ClockSteps(self.wall_ms, self.transports.lease_clock)

    def with_min_wait(self, wait_s: float) -> float:
        """Return the timeout ``wait_s``, raised to the configured minimum ``least_wait_s``."""
        return max(wait_s, self.least_wait_s)

    # -- background work -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the timers."""
        self.tracing.detect_provider()
        self.timers.add(self._check_for_tracer)
        self.timers.start()

    def _record_delay(self, now: float, late_s: float) -> None:
        self.loop_delays.add(late_s)
        if late_s >= MIN_STALL_S:
            self.socket_waits.record_stall(now, late_s)

    def _check_for_tracer(self, now: float) -> float:
        """Poll for a tracer provider, because OpenTelemetry does not announce one. Returns when to poll again.

        A program that has just imported the SDK is about to set a provider, so it is polled more often. Simulated nodes
        are exempt: they share a process, and an import must not change their timing.
        """
        self.tracing.detect_provider()
        has_sdk = SDK in sys.modules
        if has_sdk and not self.tracing.has_spans and not getattr(self.loop, "is_simulated", False):
            self._sdk_first_seen_at = min(self._sdk_first_seen_at, now)
            if now < self._sdk_first_seen_at + FAST_POLLING_S:
                return now  # The check then runs again at the timers' next tick.
        return self.timers.next_idle_check(now)

    async def close(self) -> None:
        """Cancel the background work."""
        await self.tasks.close()
        self.timers.close()
        self.socket_waits.close()
        for callback in self.on_close:
            callback()

    # -- reports to the operator ---------------------------------------------------------------------------------------

    def cannot_connect(self, node_id: str, error: Exception) -> None:
        """Report that no connection to a node can be made now."""
        reason = f"cannot connect to node {node_id} right now: {error}"
        self.incidents.report(IncidentKind.CANNOT_CONNECT, source=node_id, reason=reason)

    def refuse(self, node_id: str, violation: ProtocolViolation) -> None:
        """Count a forbidden frame, and report it once."""
        if violation.reason == IncidentKind.WRONG_VERSION:
            self.statistics.dropped_wrong_version += 1
        else:
            self.statistics.dropped_malformed += 1
        self.incidents.report(IncidentKind(violation.reason), source=node_id, reason=str(violation))


def unsealed(runtime: NodeRuntime, sender: str, payloads: Sequence[bytes], purpose: str) -> list[bytes]:
    """Open sealed payloads from a node, each of which must have its own signature. Raises ``Refused``.

    ``purpose`` must be the same string with which the sender has sealed them.
    """
    if runtime.sealer is None:
        raise Refused("this node has no keys for end-to-end encryption")
    return [runtime.sealer.open_from(sender, payload, purpose) for payload in payloads]
