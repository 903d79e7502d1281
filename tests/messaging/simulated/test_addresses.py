"""A message that waits for an agent id goes only to an agent that is what its sender addressed, and may serve it."""

import asyncio
import functools

import pytest

import zmesh
from tests.messaging.durable.simulated.test_moves import machine
from tests.messaging.durable.test_takeover import waiting
from tests.support.directed import directed, ephemeral
from tests.support.real_meshes import node_of

CLERK = 2
IDLE_S = 5
DOWN_S = 3
BILLING = zmesh.Capability("billing")
ON_LEDGER = zmesh.Capability("billing", node="ledger")
QUEUE = "queue group"
POLICY = """
[trusted]
nodes = ["desk"]
may.do = "everything"

[accounts]
nodes = [%s]
may.offer = ["billing"]
may.subscribe = ["invoices"]
"""
unhurried = functools.partial(directed, longest_s=600.0)


class Clerk:
    """Records the numbers that its agents get. The handler hangs at ``stuck_at``."""

    def __init__(self, stuck_at=None, work_s=0.0):
        self.got = []
        self._stuck_at = stuck_at
        self._work_s = work_s

    async def _handle(self, message):
        number = int(message.payload)
        await asyncio.sleep(1000 if number == self._stuck_at else self._work_s)
        self.got.append(number)

    async def register(self, node, to=None, agent_id=CLERK):
        """Register an agent that serves ``to``, or something else."""
        capability = to.name if isinstance(to, zmesh.Capability) else "display"
        self.agent = await node.agent(agent_id, [capability], self._handle)
        if to is QUEUE:
            await node.call(self.agent.join_group, "invoices", queue="clerks")
        return self

    async def expect(self, mesh, numbers, within_s=15.0):
        await mesh.until(lambda: len(self.got) >= len(numbers), within_s, "the messages arrive")
        await asyncio.sleep(12)
        assert self.got == list(numbers)


class Sender:
    async def start(self, node):
        self.node = node
        self.agent = await node.agent(1)
        await asyncio.sleep(1)
        return self

    async def _send(self, to, numbers, size, options):
        payloads = [(b"%d" % number).ljust(size) for number in numbers]
        if to is QUEUE:
            return [await self.agent.publish("invoices", payload, **options) for payload in payloads]
        return [await self.agent.send(to, payload, **options) for payload in payloads]

    def send(self, to, numbers, size=0, **options):
        return self.node.call(self._send, to, numbers, size, options)


async def office(mesh, to, *, stuck_at=None, work_s=0.0, durable=True):
    """The ledger serves ``to``, and has handled a first message from the desk."""
    desk = await mesh.node("desk", idle_link_s=IDLE_S)
    ledger = await mesh.node("ledger")
    kiosk = await mesh.node("kiosk")
    clerk = await Clerk(stuck_at, work_s).register(ledger, to)
    sender = await Sender().start(desk)
    await sender.send(to, [-1], durable=durable)
    await mesh.until(lambda: clerk.got, 10.0)
    await asyncio.sleep(1)
    clerk.got.clear()
    return sender, ledger, kiosk, clerk


async def allow(sender, machines):
    await sender.node.call(sender.node.network.apply_policy, POLICY % machines)
    await asyncio.sleep(1)


async def crash_while_idle(node):
    """The idle connection is closed by then, so the next messages never leave their sender."""
    await asyncio.sleep(3 * IDLE_S)
    node.host.power_off()


# -- stored at the sender ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("to", [BILLING, ON_LEDGER], ids=["capability", "node"])
@unhurried
async def test_why_does_not_take_a_waiting_message_for_handled_because_a_later_one_was(mesh, to):
    sender, ledger, kiosk, _ = await office(mesh, to)
    ledger.host.power_off()
    receipts = await sender.send(to, range(3), durable=True)
    other = await Clerk().register(kiosk)
    receipts += await sender.send(CLERK, [3], durable=True)
    await other.expect(mesh, [3], within_s=60.0)
    explanations = [await sender.node.call(sender.node.network.why, each.message_id) for each in receipts]
    assert [explanation.state for explanation in explanations] == ["queued", "queued", "queued", "handled"]


@pytest.mark.parametrize(("count", "size"), [(2, 0), (50, 0), (20, 100_000)])
@pytest.mark.parametrize("to", [BILLING, ON_LEDGER, QUEUE], ids=["capability", "node", "queue"])
@unhurried
async def test_stored_messages_wait_for_their_address_and_block_no_message_to_the_id(mesh, to, count, size):
    sender, ledger, kiosk, _ = await office(mesh, to)
    ledger.host.power_off()
    receipts = await sender.send(to, range(count), size, durable=True)
    await ledger.start()
    # On another machine, even the capability is not enough for a named node.
    other = await Clerk().register(kiosk, BILLING if to is ON_LEDGER else None)
    await sender.send(CLERK, [1000], durable=True)
    await other.expect(mesh, [1000])
    assert kiosk.statistics.durable_kept == 1

    await kiosk.call(other.agent.close)
    successor = await Clerk().register(ledger, to)
    await mesh.until(lambda: len(successor.got) == count, 15.0)
    await sender.node.call(receipts[-1].handled)
    # The events that a member had prefetched go behind the rest of their backlog.
    assert (sorted(successor.got) if to is QUEUE else successor.got) == list(range(count))


@pytest.mark.parametrize("to", [BILLING, QUEUE], ids=["capability", "queue"])
@unhurried
async def test_work_goes_to_a_matching_agent_with_another_id(mesh, to):
    sender, ledger, kiosk, _ = await office(mesh, to, stuck_at=0)
    await sender.send(to, range(5), durable=True)
    await asyncio.sleep(1)
    await ledger.start()
    other = await Clerk().register(kiosk)
    successor = await Clerk().register(ledger, to, agent_id=3)
    await mesh.until(lambda: len(successor.got) == 5, 15.0)
    await asyncio.sleep(12)
    assert (sorted(successor.got), other.got) == ([0, 1, 2, 3, 4], [])
    assert kiosk.statistics.durable_kept == 0


@pytest.mark.parametrize("to", [BILLING, ON_LEDGER], ids=["capability", "node"])
@unhurried
async def test_stored_messages_wait_while_the_policy_forbids_the_offer(mesh, to):
    sender, ledger, _, _ = await office(mesh, to)
    ledger.host.power_off()
    await sender.send(to, range(5), durable=True)
    await allow(sender, '"kiosk"')
    await ledger.start()
    successor = await Clerk().register(ledger, to)
    await asyncio.sleep(20)
    assert ledger.statistics.durable_kept == 0
    (problem,) = waiting(sender.node)
    assert "the capability 'billing'" in problem

    await allow(sender, '"ledger"')
    await successor.expect(mesh, range(5))
    assert waiting(sender.node) == []


@pytest.mark.parametrize("restart", ["before", "after"])
@pytest.mark.parametrize("to", [BILLING, ON_LEDGER], ids=["capability", "node"])
@unhurried
async def test_address_outlasts_its_sender(mesh, to, restart):
    sender, ledger, kiosk, _ = await office(mesh, to)
    ledger.host.power_off()
    await sender.send(to, range(5), durable=True)
    await ledger.start()
    if restart == "before":
        await sender.node.start()
    other = await Clerk().register(kiosk, BILLING if to is ON_LEDGER else None)
    await asyncio.sleep(15)
    if restart == "after":
        await sender.node.start()
        await asyncio.sleep(15)
    await kiosk.call(other.agent.close)
    await (await Clerk().register(ledger, to)).expect(mesh, range(5))
    assert (other.got, kiosk.statistics.durable_kept) == ([], 0)


@unhurried
async def test_new_message_for_a_named_node_does_not_overtake_those_that_have_waited(mesh):
    sender, ledger, kiosk, _ = await office(mesh, ON_LEDGER)
    ledger.host.power_off()
    await sender.send(ON_LEDGER, range(40), durable=True)
    await ledger.start()
    other = await Clerk().register(kiosk, BILLING)
    await asyncio.sleep(10)
    await kiosk.call(other.agent.close)
    sending = sender.send(ON_LEDGER, range(40, 50), durable=True, wait_for_ready=True)
    successor = await Clerk().register(ledger, BILLING)
    await sending
    await successor.expect(mesh, range(50))


@pytest.mark.parametrize("to", [BILLING, ON_LEDGER, QUEUE], ids=["capability", "node", "queue"])
@unhurried
async def test_server_of_an_ephemeral_sender_keeps_the_address(mesh, to):
    await mesh.node("desk")
    ledger = await ephemeral(mesh, "ledger")
    kiosk = await ephemeral(mesh, "kiosk")
    await Clerk(stuck_at=0).register(ledger, to)
    sender = await Sender().start(await ephemeral(mesh))
    await sender.send(to, [-1], durable=True)
    await asyncio.sleep(1)
    await sender.send(to, range(5), durable=True)
    await asyncio.sleep(1)
    mesh.power_off("web")
    mesh.power_off("ledger")
    other = await Clerk().register(kiosk, BILLING if to is ON_LEDGER else None)
    await asyncio.sleep(40)
    await kiosk.call(other.agent.close)
    successor = await Clerk().register(await mesh.node("ledger/2"), to)
    await mesh.until(lambda: len(successor.got) == 5, 15.0)
    assert (sorted(successor.got), other.got) == ([0, 1, 2, 3, 4], [])


@unhurried
async def test_worker_that_drops_its_capability_gets_the_work_that_waits_at_its_sender(mesh):
    desk = await mesh.node("desk")
    ledger = await mesh.node("ledger", durable_inbox_limit_bytes=1 << 20)
    clerk = await Clerk(work_s=1.0).register(ledger, BILLING)
    sender = await Sender().start(desk)
    await sender.send(BILLING, range(12), 500_000, durable=True)
    await ledger.call(setattr, clerk.agent, "capabilities", [])
    await clerk.expect(mesh, range(12))


@pytest.mark.parametrize("delay_s", [0.01, 2.0])
@unhurried
async def test_events_keep_their_order_for_a_member_that_rejoins_a_moment_after_its_return(mesh, delay_s):
    sender, ledger, _, _ = await office(mesh, QUEUE)
    ledger.host.power_off()
    await sender.send(QUEUE, range(5), durable=True)
    await ledger.start()
    await asyncio.sleep(10)
    successor = await Clerk().register(ledger)
    await asyncio.sleep(delay_s)
    await ledger.call(successor.agent.join_group, "invoices", queue="clerks")
    await successor.expect(mesh, range(5))


@unhurried
async def test_agent_that_matches_while_its_messages_are_being_moved_gets_them_once(mesh, monkeypatch):
    sender, ledger, _, _ = await office(mesh, BILLING)
    ledger.host.power_off()
    await sender.send(BILLING, range(5), durable=True)
    await ledger.start()
    successor = await Clerk().register(sender.node)
    table = node_of(sender.node.network).durable.outbox.table
    append = table.append

    def append_and_add_capability(spans, done):
        append(spans, done)
        successor.agent.capabilities = ["billing"]

    monkeypatch.setattr(table, "append", append_and_add_capability)
    await successor.expect(mesh, range(5))


@unhurried
async def test_stopped_sender_is_revived_when_its_named_node_is_back(mesh):
    ledger = await mesh.node("ledger")
    kiosk = await mesh.node("kiosk")
    start = machine(mesh, "desk")
    await start()
    await Clerk().register(ledger, BILLING)
    sender = await Sender().start(await start())
    ledger.host.power_off()
    await sender.send(ON_LEDGER, range(5), durable=True)
    await ledger.start()
    other = await Clerk().register(kiosk, BILLING)
    await asyncio.sleep(10)
    await sender.node.stop()
    await kiosk.call(other.agent.close)
    await (await Clerk().register(ledger, BILLING)).expect(mesh, range(5))


# -- stored at the receiver --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_sender_up", [True, False])
@pytest.mark.parametrize("to", [BILLING, ON_LEDGER, QUEUE], ids=["capability", "node", "queue"])
@unhurried
async def test_next_process_of_a_node_gets_only_the_messages_that_it_matches(mesh, to, is_sender_up):
    sender, ledger, _, _ = await office(mesh, to, stuck_at=0)
    await sender.send(to, range(2), durable=True)
    await sender.send(CLERK, [1000], durable=True)
    await asyncio.sleep(1)
    if not is_sender_up:
        await sender.node.leave()
    await ledger.start()
    other = await Clerk().register(ledger)
    await other.expect(mesh, [1000], within_s=20.0)
    await ledger.call(other.agent.close)
    await (await Clerk().register(ledger, to)).expect(mesh, range(2))


@pytest.mark.parametrize("delay_s", [0.01, 1.0])
@pytest.mark.parametrize("to", [BILLING, ON_LEDGER], ids=["capability", "node"])
@unhurried
async def test_restarted_agent_may_add_its_capability_a_moment_later(mesh, to, delay_s):
    sender, ledger, _, _ = await office(mesh, to, stuck_at=0)
    receipts = await sender.send(to, range(5), durable=True)
    await asyncio.sleep(1)
    await ledger.start()
    successor = await Clerk().register(ledger)
    await asyncio.sleep(delay_s)
    await ledger.call(setattr, successor.agent, "capabilities", ["billing"])
    await successor.expect(mesh, range(5), within_s=3.0)
    await sender.node.call(receipts[-1].handled)


@pytest.mark.parametrize("restarts_sender", [False, True])
@pytest.mark.parametrize("to", [BILLING, ON_LEDGER, QUEUE], ids=["capability", "node", "queue"])
@unhurried
async def test_worker_that_drops_its_capability_finishes_its_backlog(mesh, to, restarts_sender):
    sender, ledger, _, clerk = await office(mesh, to, work_s=7.0)
    await sender.send(to, range(2), durable=True)
    await asyncio.sleep(0.5)
    if to is QUEUE:
        await ledger.call(clerk.agent.leave_group, "invoices")
    await ledger.call(setattr, clerk.agent, "capabilities", [])
    if restarts_sender:
        await sender.node.start()
    await clerk.expect(mesh, range(2))


@unhurried
async def test_backlog_of_a_machine_that_loses_its_right_goes_to_another(mesh):
    sender, _, kiosk, clerk = await office(mesh, BILLING, work_s=2.0)
    await sender.send(BILLING, range(5), durable=True)
    await asyncio.sleep(0.5)
    await allow(sender, '"kiosk"')
    successor = await Clerk().register(kiosk, BILLING, agent_id=3)
    await successor.expect(mesh, range(1, 5))
    assert clerk.got == [0]


@pytest.mark.parametrize("node", [None, "ledger", "ledger/2"])
@unhurried
async def test_inbox_that_moves_keeps_the_address_and_compares_machines(mesh, node):
    to = zmesh.Capability("billing", node=node)
    desk = await mesh.node("desk")
    start = machine(mesh, "ledger")
    first = await start()
    second = await start()
    await Clerk(stuck_at=0).register(second, to)
    sender = await Sender().start(desk)
    await sender.send(to, range(5), durable=True)
    await sender.send(CLERK, [1000], durable=True)
    await asyncio.sleep(1)
    await desk.leave()
    await second.stop()
    other = await Clerk().register(first)
    await other.expect(mesh, [1000], within_s=30.0)
    await first.call(other.agent.close)
    await (await Clerk().register(first, to)).expect(mesh, range(5))


@unhurried
async def test_durable_send_message_keeps_its_address_too(mesh):
    sender, ledger, kiosk, _ = await office(mesh, ON_LEDGER)
    await crash_while_idle(ledger)
    await sender.node.call(sender.node.network.send_message, zmesh.AgentMessage(1, ON_LEDGER, b"0"), durable=True)
    await asyncio.sleep(DOWN_S)
    await ledger.start()
    other = await Clerk().register(kiosk, BILLING)
    await asyncio.sleep(5)
    await kiosk.call(other.agent.close)
    await (await Clerk().register(ledger, BILLING)).expect(mesh, [0])
    assert other.got == []
