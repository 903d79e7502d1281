"""Whole nodes that send messages, requests and broadcasts to a receiver that blocks, is suspended or stops.

The seed draws a ``Plan`` (``mailbox_plans.py``). As in ``topics.py``, the faults are part of the plan. The subject
writes a ``History`` (``mailbox_history.py``), which ``mailbox_checkers.py`` and ``mailbox_stop_checkers.py`` judge.
"""

from __future__ import annotations

import asyncio
import re
import struct
from collections import Counter
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, ClassVar, Final

import zmesh
from tests.subjects.mailbox_checkers import CHECKERS
from tests.subjects.mailbox_history import Call, History, Record, Stall
from tests.subjects.mailbox_plans import RECEIVER, SPARE, Flow, Kind, Plan, Stop, StopPlan, Style, draw_plan
from tests.subjects.mailbox_stop_checkers import DRAIN_S, STOP_CHECKERS
from tests.subjects.topic_plans import FaultPlan, Trouble
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.base.process.loop import Termination
from zmesh.testing import Place, Rule, Settings, Subject
from zmesh.testing.blocking_loops import BlockingProcess
from zmesh.testing.conditions import between
from zmesh.testing.environment.data_plane import DataFrame, PublishedFrame
from zmesh.testing.scenario import rest_of

# A payload ends with a mark and the message's number, by which it is recognized in a frame.
MARK: Final = b"\xfe~mark"
TRAILER: Final = struct.Struct("!6sI")
TRAILERS: Final = re.compile(MARK + b"....", re.DOTALL)
GROUP: Final = "commands"
BACKGROUND_GROUP: Final = "poses"
CAPABILITY: Final = "work"
SPARE_AGENT: Final = 50
# The receiver's agents have the ids 1 and 2. The agent of a flow has this id, plus the number of the flow.
FIRST_SENDER: Final = 100
# The timeout of a request that should have none.
FOREVER_S: Final = 100_000.0
POLL_S: Final = 0.25
# A run ends after this long without progress: later if some messages are neither handled nor reported.
QUIET_S: Final = 2.0
STALLED_S: Final = 90.0
# A planner whose ``send`` has waited this long starts to read, so that the run ends. Stalls are reported after 10 s.
PATIENCE_S: Final = 15.0


class MailboxesSubject(Subject):
    """One receiving node with one or two agents, and up to five flows from that node and from others."""

    settings: ClassVar[Settings] = Settings(
        "mailboxes", draws=(), nodes=3, fault_s=0.0, settle_s=3600.0, max_loss=0.0, max_skew_s=0.0, max_drift=0.0
    )

    def draw_plan(self) -> Plan:
        return draw_plan(self.world.random("plan"))

    def build(self) -> None:
        self._plan = plan = self.draw_plan()
        self._history = History(plan, self.scenario.conditions.delay.table)
        self._networks: dict[str, zmesh.AgentNetwork] = {}
        self._ready_nodes = 0
        self._has_begun = False
        self._finished_flows = 0
        self._call_counts: Counter[int] = Counter()
        # No fault, call or pause of a sender that has begun so far lasts beyond this time.
        self._busy_until = 0.0
        # The receiver's agents, and the tasks of their loops.
        self._receivers: list[zmesh.Agent] = []
        self._readers: list[asyncio.Task[None]] = []
        self._background: asyncio.Task[None] | None = None
        for name in plan.nodes:
            self.world.add(name, partial(BlockingProcess, main=self._main))
        for clock in plan.clocks:
            self.world.host(clock.node).clock.step_wall(clock.offset_s)
            self.world.host(clock.node).drift(1.0 + clock.drift)
        for host in self.world.hosts.values():
            host.start()
        self._receiver: BlockingProcess = self.world.host(RECEIVER).process
        self._receiver.on_arrival = self._note_arrivals

    # -- the end of a run ----------------------------------------------------------------------------------------------

    def complaints(self) -> list[str]:
        history = self._history
        quiet_s = self.world.now - self._busy_until
        is_stalled = quiet_s > STALLED_S
        if not is_stalled and (quiet_s < QUIET_S or self._finished_flows < len(self._plan.flows)):
            return [f"the run does not come to an end. The plan: {self._plan}"]
        if not is_stalled and self._plan.stop and history.ended_at == inf:
            return ["the receiver has not ended"]
        history.set_losses({name: network.losses() for name, network in self._networks.items()})
        if not is_stalled and any(history.unexplained()):
            return ["messages are under way"]
        for checker in (*STOP_CHECKERS, *CHECKERS) if self._plan.stop else CHECKERS:
            for violation in checker(history):
                self.world.fail(None, f"{checker.__name__}: {violation}. The plan: {self._plan}")
        return []

    def _expect_pause(self, seconds: float) -> None:
        self._busy_until = max(self._busy_until, self.world.now + seconds)

    # -- faults --------------------------------------------------------------------------------------------------------

    def _set_clocks(self) -> None:
        for clock in self._plan.clocks:
            self.world.host(clock.node).clock.step_wall(clock.step_s)

    def _begin(self) -> None:
        """Limit the links, and schedule the faults. The first messages follow within ``POLL_S``."""
        self._has_begun = True
        if self._plan.link_bytes_per_s:
            self.world.network.apply(Rule(bytes_per_s=self._plan.link_bytes_per_s))
        self._history.began_at = self.world.now + POLL_S
        if self._plan.stop:
            self._expect_pause(POLL_S + self._plan.stop.at_s + max(0.0, self._plan.stop.replaced_after_s or 0.0))
        for fault in self._plan.faults:
            self._expect_pause(POLL_S + fault.at_s + fault.for_s)
            self.world.after(POLL_S + fault.at_s, self._inject, fault)

    def _inject(self, fault: FaultPlan) -> None:
        world = self.world
        process = world.host(fault.node).process
        if fault.trouble is Trouble.OUTAGE:
            rules = between((fault.node,), rest_of(world, (fault.node,)))
            world.network.apply(*rules)
            world.after(fault.for_s, world.network.lift, *rules)
        elif fault.trouble is Trouble.FROZEN:
            process.suspend(fault.for_s)
        else:
            process.stall(fault.for_s)

    # -- the programs --------------------------------------------------------------------------------------------------

    async def _main(self, place: Place) -> None:
        """Run a program as ``zmesh.run`` does, and then end its process. Only the receiver's program can end."""
        termination = Termination()
        termination.install()
        settings = {"mesh": "simulated", "node_id": place.name, "home": "/simulated"}
        network = zmesh.AgentNetwork(zmesh.NetworkConfig(**PLAIN_SETTINGS | settings), place.planes)
        async with network:
            self._networks[place.name] = network
            # After a signal, the task still counts as cancelled when it leaves the mesh.
            with suppress(asyncio.CancelledError):
                await self._run_program(place.name, network, termination)
            self._history.note_stop(self.world.now)
            self._history.exit_began_at = self.world.now
        self._history.ended_at = self.world.now
        del self._networks[place.name]
        self._expect_pause(0.0)
        self.world.after(0.0, self.world.host(place.name).kill)

    async def _run_program(self, name: str, network: zmesh.AgentNetwork, termination: Termination) -> None:
        plan = self._plan
        async with asyncio.TaskGroup() as tasks:
            while len(network.registry.nodes()) < len(plan.nodes):  # noqa: ASYNC110  # Other processes must join.
                await asyncio.sleep(POLL_S)
            await self._register_agents(name, network, tasks)
            self._ready_nodes += 1
            if self._ready_nodes == len(plan.nodes):
                self.world.after(1.0, self._set_clocks)
                self.world.after(2.0, self._begin)
            if name != RECEIVER or plan.stop is None:
                await asyncio.sleep(inf)
            await self._sleep_until(plan.stop.at_s)
            await self._stop(network, plan.stop, termination)

    async def _register_agents(self, name: str, network: zmesh.AgentNetwork, tasks: asyncio.TaskGroup) -> None:
        plan = self._plan
        for agent_id in range(1, plan.agents + 1):
            if name == RECEIVER:
                await self._register_receiver(network, agent_id, tasks)
            await network.registry.wait_for_agent(agent_id)
        if name == SPARE:
            await self._register_spare(network, tasks)
        if plan.has_spare:
            await network.registry.wait_for_agent(SPARE_AGENT)
        for number, flow in enumerate(plan.flows):
            if flow.node == name:
                await self._register_sender(network, FIRST_SENDER + number, flow, tasks)

    async def _sleep_until(self, after_s: float) -> None:
        """Return ``after_s`` after the first message was due."""
        while not self._has_begun:  # noqa: ASYNC110  # The condition concerns other simulated processes.
            await asyncio.sleep(POLL_S)
        self._expect_pause(POLL_S + after_s)
        await asyncio.sleep(self._history.began_at + after_s - self.world.now)

    # -- stopping ------------------------------------------------------------------------------------------------------

    async def _stop(self, network: zmesh.AgentNetwork, stop: StopPlan, termination: Termination) -> None:
        """Do what precedes the exit. The receiver's main task calls this, and a signal cancels that task."""
        history = self._history
        if stop.how is Stop.DRAIN:
            history.note_stop(self.world.now)
            history.is_drained = not await network.drain(DRAIN_S)
        elif stop.how is Stop.CLOSE:
            await asyncio.gather(*map(self._close, self._receivers))
        for reader in self._readers:
            reader.cancel()
        if stop.background_interval_s is not None:
            agent = await network.register_agent()
            self._background = asyncio.create_task(_publish_steadily(agent, stop.background_interval_s))
        if stop.how is Stop.SIGTERM:
            termination.on_signal(asyncio.current_task())
        elif stop.how is Stop.CTRL_C:
            asyncio.current_task().cancel()
        if stop.how in (Stop.SIGTERM, Stop.CTRL_C):
            await asyncio.sleep(inf)

    async def _close(self, agent: zmesh.Agent) -> None:
        self._history.note_stop(self.world.now)
        await agent.close()

    async def _register_spare(self, network: zmesh.AgentNetwork, tasks: asyncio.TaskGroup) -> None:
        await network.register_agent(SPARE_AGENT, [CAPABILITY], self._note_spare_call)
        subscriber = await network.register_agent(handler=lambda _event: None)
        await subscriber.join_group(BACKGROUND_GROUP)
        stop = self._plan.stop
        if stop is not None and stop.replaced_after_s is not None:
            tasks.create_task(self._replace(network, stop.at_s + stop.replaced_after_s))

    async def _replace(self, network: zmesh.AgentNetwork, at_s: float) -> None:
        await self._sleep_until(at_s)
        self._history.replaced_at = self.world.now
        for agent_id in range(1, self._plan.agents + 1):
            await network.register_agent(agent_id, handler=self._note_spare_call)

    def _note_spare_call(self, message: zmesh.AgentMessage) -> None:
        self._record_of(message.payload).spare_calls_at.append(self.world.now)

    # -- sending -------------------------------------------------------------------------------------------------------

    async def _register_sender(
        self, network: zmesh.AgentNetwork, agent_id: int, flow: Flow, tasks: asyncio.TaskGroup
    ) -> None:
        is_planner = self._plan.result_size is not None
        agent = await network.register_agent(agent_id, handler=None if is_planner else lambda _broadcast: None)
        sending = tasks.create_task(self._send_flow(network, agent, flow, tasks))
        if is_planner:
            tasks.create_task(self._read_results(agent, sending))

    async def _read_results(self, agent: zmesh.Agent, sending: asyncio.Task[None]) -> None:
        """Read once everything is sent, or once the sending has stalled."""
        history = self._history
        await self._sleep_until(0.0)
        while not sending.done() and history.stall is None:
            sent = len(history.records)
            await asyncio.wait([sending], timeout=PATIENCE_S)
            if not sending.done() and len(history.records) == sent:
                problems = [problem.kind for network in self._networks.values() for problem in network.problems()]
                history.stall = Stall(history.results_sent * self._plan.result_size, problems)
        history.most_unread_bytes = history.results_sent * self._plan.result_size
        async for _ in agent:
            history.results_read += 1

    async def _send_flow(
        self, network: zmesh.AgentNetwork, agent: zmesh.Agent, flow: Flow, tasks: asyncio.TaskGroup
    ) -> None:
        await self._sleep_until(flow.at_s)
        for serial in range(flow.count):
            if serial and serial % flow.burst == 0:
                self._expect_pause(flow.interval_s)
                await asyncio.sleep(flow.interval_s)
            sending = self._send(network, agent, flow, to=1 + serial % self._plan.agents)
            if flow.kind is Kind.REQUEST:
                tasks.create_task(sending)
            else:
                await sending
        await asyncio.sleep(0)
        self._finished_flows += 1

    async def _send(self, network: zmesh.AgentNetwork, agent: zmesh.Agent, flow: Flow, to: int) -> None:
        records = self._history.records
        receivers = tuple(range(1, self._plan.agents + 1)) if flow.is_for_all else (to,)
        wall_ms = {name: host.wall_ms for name, host in self.world.hosts.items()}
        record = Record(len(records), flow, agent.agent_id, receivers, self.world.now, wall_ms)
        records.append(record)
        payload = TRAILER.pack(MARK, record.number).rjust(flow.size)
        receipt = None
        try:
            if flow.kind is Kind.MESSAGE:
                receipt = await agent.send(to, payload, priority=flow.priority, ttl_ms=flow.ttl_ms)
            elif flow.kind is Kind.WORK:
                receipt = await agent.send(zmesh.Capability(CAPABILITY, self._plan.choice), payload)
            elif flow.kind is Kind.GROUP:
                receipt = await agent.publish(GROUP, payload, priority=flow.priority)
            elif flow.kind is Kind.REQUEST:
                await agent.request(to, payload, priority=flow.priority, timeout_s=flow.ttl_ms / 1000 or FOREVER_S)
            elif flow.ttl_ms or flow.priority is not zmesh.MessagePriority.NORMAL:
                message = zmesh.AgentMessage(agent.agent_id, None, payload, ttl=flow.ttl_ms, priority=flow.priority)
                receipt = await network.send_message(message)
            else:
                receipt = await agent.broadcast(payload)
        except zmesh.NetworkError as error:
            record.error = error
        record.returned_at = self.world.now
        if receipt is not None:
            record.message_id = receipt.message_id
            if flow.node == RECEIVER:
                record.arrived_at = self.world.now
        self._expect_pause(0.0)

    # -- receiving -----------------------------------------------------------------------------------------------------

    def _note_arrivals(self, frame: Any) -> None:
        if not isinstance(frame, DataFrame | PublishedFrame):
            return
        for part in frame.parts if isinstance(frame, DataFrame) else (frame.data,):
            for trailer in TRAILERS.findall(part):
                record = self._record_of(trailer)
                record.arrived_at = min(record.arrived_at, self.world.now)

    def _record_of(self, payload: bytes) -> Record:
        _, number = TRAILER.unpack(payload[-TRAILER.size :])
        return self._history.records[number]

    async def _register_receiver(self, network: zmesh.AgentNetwork, agent_id: int, tasks: asyncio.TaskGroup) -> None:
        plan = self._plan
        handler = self._block if plan.style is Style.PLAIN else self._compute
        agent = await network.register_agent(
            agent_id,
            [CAPABILITY] if plan.has_spare else [],
            handler=None if plan.style is Style.LOOP else partial(handler, agent_id),
            mailbox_limit=plan.mailbox_limit,
            overflow=plan.overflow,
            concurrency=1 if plan.style in (Style.AWAITS_FIRST, Style.SLEEPS) else None,
        )
        self._receivers.append(agent)
        if any(flow.kind is Kind.GROUP for flow in plan.flows):
            await agent.join_group(GROUP)
        if plan.style is Style.LOOP:
            self._readers.append(tasks.create_task(self._read(agent)))

    def _block(self, agent_id: int, message: zmesh.AgentMessage) -> None:
        self._receiver.block(self._start_call(agent_id, message))

    async def _compute(self, agent_id: int, message: zmesh.AgentMessage) -> None:
        style = self._plan.style
        call_s = self._start_call(agent_id, message)
        if style is Style.SLEEPS:
            await asyncio.sleep(call_s)
            await self._send_result(message)
            return
        if style is Style.AWAITS_FIRST:
            await asyncio.sleep(0)
        self._receiver.block(call_s)
        if style is Style.COMPUTES_FIRST:
            await asyncio.sleep(0)

    async def _read(self, agent: zmesh.Agent) -> None:
        async for message in agent:
            self._block(agent.agent_id, message)
            if self._record_of(message.payload).flow.kind is Kind.REQUEST:
                await agent.reply(message)
            await self._send_result(message)

    async def _send_result(self, task: zmesh.AgentMessage) -> None:
        if self._plan.result_size is not None:
            await self._receivers[0].send(task.from_agent, bytes(self._plan.result_size))
            self._history.results_sent += 1

    def _start_call(self, agent_id: int, message: zmesh.AgentMessage) -> float:
        """Note that a handler has started, and return how long it must take."""
        self._call_counts[agent_id] += 1
        call_s = self._plan.call_s if self._call_counts[agent_id] > self._plan.quick_calls else 0.0
        record = self._record_of(message.payload)
        call = Call(record, agent_id, self.world.now, call_s)
        record.calls.append(call)
        self._history.calls.append(call)
        self.world.host(RECEIVER).observe((agent_id, record.number))
        self._expect_pause(call_s)
        return call_s


async def _publish_steadily(agent: zmesh.Agent, interval_s: float) -> None:
    with suppress(zmesh.NetworkError):
        while True:
            await agent.publish(BACKGROUND_GROUP, b"pose")
            await asyncio.sleep(interval_s)
