"""Messages for agents are admitted, wait for the record of their sender's node, or are refused."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from zmesh.base.incidents import IncidentLog
from zmesh.base.model import Overflow
from zmesh.base.records import AgentRecord
from zmesh.messaging.links.access_check import UNKNOWN_S
from zmesh.messaging.links.dispatcher import RecordDispatcher
from zmesh.messaging.links.loopback import LocalOutbox
from zmesh.messaging.mailboxes.table import Mailboxes
from zmesh.messaging.outbox import Origin
from zmesh.messaging.pending_requests import OpenRequests
from zmesh.messaging.protocol.control_codec import RefusalReport
from zmesh.messaging.protocol.frames import Kind, RecordGroup, decode_failure
from zmesh.messaging.runtime import NodeRuntime
from zmesh.security.policy.enforcer import AccessControl
from zmesh.security.policy.parser import read_policy

POLICY = read_policy(
    b"""
when-audit-fails = "refuse"
must-publish-sealed = ["alarms"]

[hub]
nodes = ["hub"]
may.offer = ["plan"]

[planners]
capabilities = ["plan"]
may.send-to = ["everyone"]
may.publish-to = ["jobs", "alarms"]

[here]
nodes = ["here"]
may.subscribe-to = [">"]
"""
)
SHARE = 10


class Bench:
    """The node ``here`` with agent 1. What comes from the node ``hub`` is checked, and the test moves the clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.heard: list[bytes] = []
        self.told: list[object] = []
        self.credit = 0
        self.agents: dict[str, dict[int, AgentRecord]] = {"here": {1: AgentRecord(1)}, "hub": {}}
        self.access = AccessControl("here", self, lambda node, certificate: ())
        transports: Any = SimpleNamespace(clock=lambda: self.now, wall_ns=lambda: 0)
        loop = asyncio.get_running_loop()
        self.runtime = NodeRuntime(
            loop, transports, "here", 1, 4000, 4000, IncidentLog(lambda incident: None), self.access
        )
        mailboxes = Mailboxes(self.runtime)
        mailboxes.open(1, lambda message: self.heard.append(message.payload), 1, 9, Overflow.BLOCK)
        self.starter = mailboxes.handlers.starter
        requests = OpenRequests(
            loop, self.runtime.statistics, self.runtime.clock, self.runtime.timers, self.runtime.agent_names
        )
        self.dispatcher = RecordDispatcher(self.runtime, mailboxes, requests)
        LocalOutbox(self.runtime, self.dispatcher)
        self.outbox: Any = SimpleNamespace(origin=Origin("hub", "hub:1:here:"), send_control=self.told.append)
        self.outbox.append_reply = lambda route, number, payload: self.told.append((number, decode_failure(payload)))

    def has_yielded(self, node_id: str, agent_id: int) -> bool:
        return False

    def home_of(self, agent_id: int) -> str | None:
        return next((node for node, agents in self.agents.items() if agent_id in agents), None)

    def certificate_of(self, node_id: str) -> bytes | None:
        return b"" if node_id in self.agents else None

    def agents_of(self, node_id: str) -> Mapping[int, AgentRecord]:
        return self.agents.get(node_id, {})

    def tell(self, node_id: str, *agents: AgentRecord) -> None:
        self.agents[node_id] = {agent.agent_id: agent for agent in agents}
        self.access.mesh_changed()

    def release(self, size: int) -> None:
        self.credit += size

    async def receive(self, number: int, *payloads: bytes, from_agent: int = 5, kind: Kind = Kind.MESSAGE) -> int:
        """Returns how many records hold credit. Frames come in loop callbacks, where handlers can be started."""
        run = RecordGroup(kind, 1, from_agent, 1, 1, 0, list(payloads))
        held: asyncio.Future[int] = self.runtime.loop.create_future()
        self.runtime.loop.call_soon(
            lambda: held.set_result(self.dispatcher.deliver(self.outbox, run, number, 0, SHARE, self))
        )
        return await held

    async def rechecked(self) -> None:
        """Let the gate look at what waits. It does so at no other time."""
        seen = asyncio.Event()
        self.runtime.timers.add(lambda now: seen.set() or now)
        self.runtime.start()
        await seen.wait()
        await self.runtime.close()


def run(steps: Callable[[Bench], Awaitable[None]]) -> None:
    async def bench() -> None:
        made = Bench()
        async with asyncio.timeout(30):
            await steps(made)
        await made.starter.close(None)

    asyncio.run(bench())


def test_messages_of_a_new_agent_wait_for_the_record_that_tells_of_it_and_keep_their_order() -> None:
    async def steps(bench: Bench) -> None:
        bench.access.install(POLICY)
        assert [await bench.receive(number, b"%d" % number) for number in (1, 2)] == [1, 1]
        bench.tell("hub", AgentRecord(5, ("plan",)))
        assert await bench.receive(3, b"3") == 1  # behind those that wait
        await bench.rechecked()
        assert bench.heard == [b"1", b"2", b"3"]
        assert bench.credit == 3 * SHARE
        assert await bench.receive(4, b"4") == 0
        assert bench.heard[-1] == b"4"

    run(steps)


def test_what_a_requester_says_of_a_request_that_waits_comes_after_the_request() -> None:
    """Otherwise a stream would wait for ever for the credit that came before it."""

    async def steps(bench: Bench) -> None:
        def credit(*_: object) -> int:
            bench.heard.append(b"credit")
            return 0

        bench.dispatcher.register(credit, Kind.CREDIT)
        bench.tell("old", AgentRecord(5))
        assert await bench.receive(1, b"stream") == 1
        assert await bench.receive(2, b"", kind=Kind.CREDIT) == 1
        assert await bench.receive(3, b"", from_agent=6, kind=Kind.CREDIT) == 0  # of another requester
        bench.tell("old")
        bench.tell("hub", AgentRecord(5))
        await bench.rechecked()
        assert bench.heard == [b"credit", b"stream", b"credit"]
        assert bench.credit == 2 * SHARE

    run(steps)


def test_what_no_record_explains_in_time_is_refused_and_its_sender_told() -> None:
    async def steps(bench: Bench) -> None:
        bench.access.install(POLICY)
        assert await bench.receive(1, b"1") == 1
        bench.now = UNKNOWN_S
        await bench.rechecked()
        assert (bench.heard, bench.credit) == ([], SHARE)
        assert isinstance(bench.told[0], RefusalReport)
        assert (bench.told[0].number, bench.told[0].outcome) == (1, "refused")
        assert bench.runtime.statistics.lost_refused == 1

    run(steps)


def test_a_message_that_waits_is_not_called_handled() -> None:
    async def steps(bench: Bench) -> None:
        told: list[tuple[int, str]] = []
        status = bench.dispatcher.outcome_reporter

        def ask(number: int) -> None:
            status.watch(bench.outbox.origin, number, lambda outcome, _: told.append((number, outcome)))

        bench.access.install(POLICY)
        await bench.receive(1, b"1")
        await bench.receive(2, b"2", from_agent=6)
        ask(1)
        ask(2)
        assert told == []
        assert "on hold until this node discovers the sending agent" in status.location_of(bench.outbox.origin, 1)
        bench.tell("hub", AgentRecord(5, ("plan",)), AgentRecord(6))
        await bench.rechecked()
        assert sorted(told) == [(1, "handled"), (2, "refused")]
        assert status.location_of(bench.outbox.origin, 1) == ""

    run(steps)


def test_a_known_agent_is_refused_at_once_and_the_answer_is_the_same_for_an_agent_that_there_is_not() -> None:
    async def steps(bench: Bench) -> None:
        bench.access.install(POLICY)
        bench.tell("hub", AgentRecord(5))
        assert await bench.receive(1, b"", kind=Kind.REQUEST) == 0
        bench.tell("here")
        assert await bench.receive(2, b"", kind=Kind.REQUEST) == 0
        (first, why), (second, same) = bench.told
        assert (first, second, why) == (1, 2, same)
        assert why[0] == "Refused"
        assert "may.ask" in why[1]

    run(steps)


def test_a_node_that_speaks_for_anothers_agent_is_not_heard_with_or_without_a_policy() -> None:
    async def steps(bench: Bench) -> None:
        bench.tell("phone", AgentRecord(5))
        assert await bench.receive(1, b"false") == 1
        assert await bench.receive(1, b"its own", from_agent=6) == 0
        bench.now = UNKNOWN_S
        await bench.rechecked()
        assert bench.heard == [b"its own"]
        assert bench.access.impostors == {("hub", 5): 1}

    run(steps)


def test_an_agent_that_has_moved_is_heard_once_its_old_node_has_said_so() -> None:
    async def steps(bench: Bench) -> None:
        bench.tell("phone", AgentRecord(5))
        assert await bench.receive(1, b"from its new node") == 1
        bench.tell("phone")
        await bench.rechecked()
        assert bench.heard == [b"from its new node"]

    run(steps)


def queued(group):
    """A message for a member of a queue of that group, without a key."""
    return group + b"\0\0" + b"for " + group


@pytest.mark.parametrize(
    ("groups", "heard"),
    [
        ([b"jobs", b"jobs"], [b"for jobs"] * 2),
        ([b"secrets"], []),
        ([b"jobs", b"secrets"], []),
        ([b"jobs", b"alarms"], []),  # which must be sealed
    ],
)
def test_messages_of_a_queue_are_checked_by_all_their_groups_even_between_admitted_agents(groups, heard):
    async def steps(bench):
        bench.access.install(POLICY)
        bench.tell("hub", AgentRecord(5, ("plan",)))
        await bench.receive(1, b"direct")
        assert await bench.receive(2, *map(queued, groups), kind=Kind.QUEUED) == 0
        assert bench.heard == [b"direct", *heard]
        assert bench.runtime.statistics.lost_refused == len(groups) - len(heard)

    run(steps)


def test_messages_of_a_queue_wait_for_the_record_of_their_publisher():
    async def steps(bench):
        bench.access.install(POLICY)
        assert await bench.receive(1, queued(b"jobs"), queued(b"jobs"), kind=Kind.QUEUED) == 2
        bench.now = UNKNOWN_S - 0.01
        await bench.rechecked()
        assert (bench.heard, bench.told, bench.credit) == ([], [], 0)
        bench.tell("hub", AgentRecord(5, ("plan",)))
        await bench.rechecked()
        assert (bench.heard, bench.credit) == ([b"for jobs"] * 2, 2 * SHARE)

    run(steps)


def test_each_refused_message_of_a_record_group_is_counted():
    async def steps(bench):
        bench.access.install(POLICY)
        bench.tell("hub", AgentRecord(5))
        assert await bench.receive(1, b"1", b"2", b"3") == 0
        assert [refusal.count for refusal in bench.access.refusals()] == [3]

    run(steps)


def test_only_the_messages_of_a_waiting_run_are_said_to_wait():
    async def steps(bench):
        bench.access.install(POLICY)
        await bench.receive(2, b"2", b"3")
        location_of = bench.dispatcher.outcome_reporter.location_of
        assert [number for number in range(1, 5) if location_of(bench.outbox.origin, number)] == [2, 3]
        assert location_of(Origin("phone", "phone:1:here:"), 2) == ""

    run(steps)


def test_a_node_without_its_audit_log_says_so_and_calls_nobody_an_impostor():
    async def steps(bench):
        bench.access.install(POLICY)
        bench.tell("hub", AgentRecord(5, ("plan",)))
        bench.access.set_audit_state(is_written=False)
        assert await bench.receive(1, b"", kind=Kind.REQUEST) == 1
        bench.now = UNKNOWN_S
        await bench.rechecked()
        assert "cannot write its audit log" in bench.told[0][1][1]
        assert (bench.heard, bench.access.impostors) == ([], {})

    run(steps)
