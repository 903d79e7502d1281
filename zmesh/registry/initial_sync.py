"""Makes the first calls of a new node wait until the node has learned which other nodes exist."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from zmesh.base.model import Capability, NodeStatus
from zmesh.registry import named_nodes
from zmesh.registry.registrations import ExpectedRecords
from zmesh.registry.registry import Registry

# Expected nodes count as absent if they have not answered this long after this node's start.
MEETING_S: Final = 2.0
# This longer timeout applies to nodes that have answered, or run on this machine. They exist, but may be slow.
SLOW_PEER_TIMEOUT_S: Final = 15.0
# The nodes that were met get this long to name all other members.
GOSSIP_S: Final = 0.1
# The expected nodes are counted at most once per interval.
RECOUNT_S: Final = 0.25
# A waiting caller initially checks its condition at this interval.
POLL_INTERVAL_S: Final = 0.05
# The interval grows to this fraction of the time since the start, because the machine may be starting many nodes.
POLL_SHARE: Final = 0.1
MAX_POLL_INTERVAL_S: Final = 0.5
# A caller waits at most this long for a *reload*, in which a supervisor replaces all its workers. The limit is needed
# because the workers' startup code may hang.
MAX_RELOAD_S: Final = 30.0
# A starting node holds published events for its own subscribers for this long. The wait needs a limit, because the
# startup code may itself be the publisher.
SUBSCRIBERS_STARTUP_S: Final = 5.0


class InitialSync:
    """Lets a node that has just started wait until it knows the mesh.

    Right after the start, the registry is empty although other nodes may be running. A call made then would fail with
    "unknown agent". So callers first wait here, in two stages:

    1. The *meeting* lasts until the registry lists as many other nodes as this node expects (``are_met``).
    2. In the *gossip* stage, those nodes name all other members. A named node is *awaited* until it appears in the
       registry. When all have appeared, the sync is complete (``is_complete``).

    Both stages end after a timeout, because expected nodes may be down. A caller with a timeout of its own can wait
    longer, for as long as ``undiscovered`` names a node.

    Agents are also missing for a while when a supervisor (``zmesh-node --workers``) starts or replaces its worker
    processes. ``wait_for_reload`` and ``wait_for_subscribers`` bridge that time. And at any time, a message can arrive
    before the record that lists its sender's newest agents: see ``expected_records``.
    """

    def __init__(
        self,
        registry: Registry,
        count_expected: Callable[[], tuple[int, bool]],
        awaited: Callable[[], set[str]],
        clock: Callable[[], float],
        least_wait_s: float = 0.0,
        stalled: Callable[[], set[str]] | None = None,
    ) -> None:
        """Start the timeouts of both stages.

        ``count_expected`` returns how many other nodes there should be, and whether they run on this machine. It is
        called only when needed. ``awaited`` returns the nodes that the control plane has found, but the registry lacks.
        ``stalled`` returns the names or addresses of nodes that are known to run, but do not answer.
        ``least_wait_s`` replaces ``SLOW_PEER_TIMEOUT_S`` and ``SUBSCRIBERS_STARTUP_S`` if it is longer.
        """
        self._registry = registry
        self._count_expected = count_expected
        self._awaited = awaited
        self._stalled = stalled
        self._clock = clock
        self._began_at = clock()
        self._deadline = self._began_at + max(SLOW_PEER_TIMEOUT_S, least_wait_s)

        # These hold the last result of ``count_expected``, and the time at which to call it again.
        self._expected = 0
        self._are_expected_local = False
        self._recount_at = 0.0

        self._is_meeting_over = False
        # The gossip stage lasts at least until this time. None means that there is no such stage, because no nodes were
        # expected, or they have not been met.
        self._gossip_earliest_end: float | None = None
        # These nodes were awaited at the first check after that time, and still are. It is None before that check.
        self._stragglers: set[str] | None = None
        # This caches the result of ``is_complete`` from the last ``wait_for_agent``.
        self._was_complete = False

        # This maps each supervisor that is reloading to the prefix of its workers' names. The registry updates it.
        self._reloads = registry.table.index.reloads
        self._subscribers_due = self._began_at + max(SUBSCRIBERS_STARTUP_S, least_wait_s)
        # The lock makes publishers resume in the order in which they began to wait.
        self._publishing = asyncio.Lock()
        # A supervisor sets this while its first workers are starting.
        self.awaits_workers = False
        self.expected_records = ExpectedRecords(registry, clock, least_wait_s)

    # -- the progress of the sync --------------------------------------------------------------------------------------

    @property
    def is_synced(self) -> bool:
        """Whether a hot path can skip ``wait_for_agent``."""
        return self._was_complete and not (self._reloads or self.awaits_workers or self.expected_records.by_node)

    def are_met(self) -> bool:
        """Whether the expected nodes have been met, or have had enough time.

        No timer drives the stages: the first call that returns True ends the meeting, and may start the gossip stage.
        """
        now = self._clock()
        if self._is_meeting_over or now >= self._deadline:
            self._is_meeting_over = True
            return True

        if now >= self._recount_at:
            self._recount(now)
        if self._are_expected_listed():
            self._is_meeting_over = True
            if self._expected:
                self._gossip_earliest_end = now + GOSSIP_S
        elif not self._may_still_answer(now):
            self._is_meeting_over = True
        return self._is_meeting_over

    def give_up(self) -> None:
        """End both stages, because the node must leave at once, or knows that no other peer will answer."""
        self._deadline = self._clock()

    def _recount(self, now: float) -> None:
        """Count the expected nodes again, because some of them may have left."""
        self._expected, self._are_expected_local = self._count_expected()
        # Counting reads files. A node that waits for a slow remote one must not add to the load.
        recount_s = RECOUNT_S if self._are_expected_local else max(RECOUNT_S, now - self._began_at)
        self._recount_at = now + recount_s

    def _are_expected_listed(self) -> bool:
        other_nodes = len(self._registry.records_up()) - 1  # The registry also lists this node.
        return other_nodes >= self._expected

    def _may_still_answer(self, now: float) -> bool:
        """Whether an expected node that has not been met may still answer."""
        return self._are_expected_local or now < self._began_at + MEETING_S or bool(self._awaited())

    def is_complete(self) -> bool:
        """Whether the nodes that were met have named all others, and those are in the registry."""
        now = self._clock()
        if not self.are_met():
            return False
        if self._gossip_earliest_end is None:
            return True
        if now < self._gossip_earliest_end:
            return False
        if now >= self._deadline:
            return True

        # Wait only for the nodes that were awaited at the first check, and not for those that are found later.
        if self._stragglers is None:
            self._stragglers = self._awaited()
        else:
            self._stragglers = self._stragglers & self._awaited()
        return not self._stragglers

    def has_all_records(self) -> bool:
        """Whether the sync is complete and no node is still awaited. In a large mesh, that can outlast the timeout."""
        return self.is_complete() and not self._awaited()

    def has_named_records(self) -> bool:
        """Whether the registry lists all nodes that this node has heard of so far."""
        return not self._awaited()

    def undiscovered(self) -> set[str]:
        """The names or addresses of nodes that are known to run, but whose agents are not in the registry."""
        if self._stalled is None:
            return set(self._awaited())
        return self._awaited() | self._stalled()

    def is_connecting(self, node_id: str) -> bool:
        """Whether a node that is not up may just be still connecting to this new node, instead of being down."""
        return self._clock() < self._deadline and (node_id in self._awaited() or self.relay_setup_s() > 0)

    def relay_setup_s(self) -> float:
        """How much longer this new node may need until its peers reach it through relays; 0 if it needs none."""
        left_s = self._deadline - self._clock()
        if left_s <= 0:
            return 0.0
        own = self._registry.table.own
        for record in self._registry.records_up():
            # If a node of this machine uses relays, this node needs them too.
            if record.via and own and record.machine == own.record.machine:
                return left_s
        return 0.0

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def wait(self) -> None:
        """Wait until the expected nodes have been met, or have had enough time."""
        await self._wait(self.are_met, inf)

    async def wait_until_complete(self) -> bool:
        """Wait until the expected nodes have named all others, too. Returns False if time ran out before that."""
        await self._wait(self.is_complete, inf)
        return self.ended_without_timeout()

    def ended_without_timeout(self) -> bool:
        """Whether the sync has ended because all expected nodes are listed, and not because of a timeout."""
        # The meeting has timed out if expected nodes are absent, and no gossip stage has followed it.
        if self._gossip_earliest_end is None and not self._are_expected_listed():
            return False
        # The gossip stage has timed out if a node that it waited for is still awaited.
        if not self._stragglers:
            return True
        return self._stragglers.isdisjoint(self._awaited())

    async def wait_for_agent(self, to: int | Capability, timeout_s: float = inf) -> None:
        """Wait until the agent is known, the expected nodes have named all that they know, or the timeout is over."""
        ends_at = self._clock() + timeout_s
        if not self._was_complete:
            await self._wait(lambda: self._is_known(to) or self.is_complete(), timeout_s)
            self._was_complete = self.is_complete()
        if self.expected_records.by_node:
            await self._wait_for_record(to, ends_at - self._clock())
        await self.wait_for_reload(to, ends_at - self._clock())

    async def _wait_for_record(self, to: int | Capability, timeout_s: float) -> None:
        """Wait for a destination that a node may have registered before this node last heard from it."""
        expected = self.expected_records
        records = expected.candidates_for(to)

        def is_decided() -> bool:
            return not any(expected.may_bring(record, to) for record in records) or self._is_addressable(to)

        if not is_decided():
            expected.ask_for_names(records)
            await self._wait(is_decided, timeout_s)

    def _is_addressable(self, to: int | Capability) -> bool:
        """Like ``_is_known``, but not for an agent that is only listed on a dead node."""
        home = None if isinstance(to, Capability) else self._registry.home_of(to)
        return self._is_known(to) if home is None else self._registry.is_alive(home)

    async def wait_for_reload(self, to: int | Capability, timeout_s: float = inf) -> None:
        """While a supervisor starts or replaces its workers, wait for the agent ``to``, which they may provide."""
        # First wait for this node's own first workers, and then for the reloads of any supervisor.
        left_s = timeout_s
        if self.awaits_workers and isinstance(to, Capability):
            ends_at = self._clock() + timeout_s
            limit_s = MAX_RELOAD_S if timeout_s == inf else timeout_s
            await self._wait(lambda: not self.awaits_workers or self._is_known(to), limit_s)
            left_s = ends_at - self._clock()
        await self._wait(lambda: not self._is_reloading() or self._is_known(to), min(left_s, MAX_RELOAD_S))

    async def wait_for_subscribers(self) -> None:
        """Wait until this node's first workers have subscribed, or the deadline for that has passed."""
        async with self._publishing:
            await self._wait(lambda: not self.awaits_workers, self._subscribers_due - self._clock())

    def _is_reloading(self) -> bool:
        """Whether a reload is in progress that this node should wait for.

        The reloaded workers themselves must not wait, because the reload waits for them.
        """
        own = self._registry.table.own
        prefixes = tuple(prefix for node_id, prefix in self._reloads.items() if self._registry.is_alive(node_id))
        return bool(prefixes) and own is not None and not own.record.node_id.startswith(prefixes)

    async def _wait(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait until the condition is true, or the timeout ends. Poll, since it depends on more than the registry."""
        ends_at = self._clock() + timeout_s
        while not condition():
            left_s = ends_at - self._clock()
            if left_s <= 0:
                return
            poll_s = min(max(POLL_INTERVAL_S, POLL_SHARE * (self._clock() - self._began_at)), MAX_POLL_INTERVAL_S)
            await self._registry.table.wait_at_most(condition, min(poll_s, left_s), "no peer was found")

    def _is_known(self, to: int | Capability) -> bool:
        if isinstance(to, Capability):
            if to.node is not None:
                return named_nodes.has_active_agent(self._registry, to.name, to.node)
            return bool(self._registry.agents(to.name, NodeStatus.ACTIVE))
        return self._registry.home_of(to) is not None or self.expected_records.home_of(to) is not None
