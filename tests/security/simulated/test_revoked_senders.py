"""The messages that a machine has sent before it is revoked, wherever they wait."""

import asyncio
import functools

import pytest

import zmesh
from tests.support.directed import DirectedNode, directed
from zmesh.security.protocol.chains import EPHEMERAL_MARK
from zmesh.testing.authority import certify
from zmesh.testing.environment.machine import SimulatedMachine

DOOR = 20
DOORS = zmesh.Capability("door")
SERVERS = '[servers]\nnodes = ["hub", "desk"]\nmay.do = "everything"\n'
STAFF = SERVERS + '[staff]\nroles = ["staff"]\nmay.do = "everything"\n'
unhurried = functools.partial(directed, longest_s=900.0)
EVERY_ADDRESS = pytest.mark.parametrize("to", [DOOR, DOORS, "commands"], ids=["id", "capability", "queue"])


class Door:
    """Records the commands that it begins. It holds each one until ``is_free``, or fails if ``is_broken``."""

    def __init__(self, *, is_free=True):
        self.begun = []
        self.is_free = is_free
        self.is_broken = False

    async def open(self, number):
        self.begun.append(number)
        if self.is_broken:
            raise OSError("the motor is stuck")
        while not self.is_free:  # noqa: ASYNC110  # The clock is simulated.
            await asyncio.sleep(0.1)

    def install(self, node, to=DOOR, agent_id=DOOR, **options):
        """Serve the messages that are sent to this address."""

        async def on_event(number: int) -> None:
            await self.open(number)

        async def on_message(message):
            await self.open(int(message.payload))

        if isinstance(to, str):
            return node.call(node.network.serve, zmesh.subscriber(to, queue="doors", durable=True)(on_event))
        return node.agent(agent_id, ["door"], handler=on_message, **options)


async def office(mesh, policy="", laptop_roles=("staff",), **settings):
    """Start the hub, which has the CA, the desk and the laptop."""
    certify(mesh.world, {"laptop": laptop_roles})
    hub = await mesh.node("hub")
    desk = await mesh.node("desk", **settings)
    laptop = await mesh.node("laptop")
    if policy:
        await hub.call(hub.network.apply_policy, policy)
    return hub, desk, laptop


async def send(node, numbers, to=DOOR, *, durable=True):
    """Send the commands together, and give them time to be stored."""
    network = node.network
    await asyncio.sleep(1)
    if isinstance(to, str):
        sends = (network.topic(to, int).publish(number, durable=durable) for number in numbers)
    else:
        sends = (network.send(to, b"%d" % number, durable=durable) for number in numbers)
    await node.call(lambda: asyncio.gather(*sends))
    await asyncio.sleep(1)


async def stop(node):
    await node.leave()
    node.host.kill()


def revoke(hub):
    return hub.call(hub.network.revoke, "laptop")


async def letters_of(mesh, node, count):
    """Wait until a node has this many dead letters, and check that the revocation has caused all of them."""
    async with asyncio.timeout(30):
        list_letters = functools.partial(node.call, node.network.dead_letters)
        while len(letters := await list_letters()) < count:  # noqa: ASYNC110  # No event announces a dead letter.
            await asyncio.sleep(0.1)
    assert [("laptop was revoked" in letter.error, letter.attempts) for letter in letters] == [(True, 0)] * count
    return [letter.letter for letter in letters]


async def replay(mesh, node, count, **options):
    letters = await letters_of(mesh, node, count)
    assert await node.call(node.network.replay_dead_letters, letters, **options) == count


async def expect(mesh, door, numbers):
    await mesh.until(lambda: len(door.begun) >= len(numbers), 40.0)
    await asyncio.sleep(20)
    assert door.begun == list(numbers)


async def stored_at(desk, laptop, count, to=DOOR):
    """Leave commands in the desk's inbox, and stop their sender and their agent."""
    await Door(is_free=False).install(desk, to)
    await send(laptop, range(count), to)
    laptop.host.kill()
    await desk.start()


@pytest.mark.parametrize("policy", ["", STAFF], ids=["open", "policy"])
@pytest.mark.parametrize(
    ("to", "count"),
    [(DOOR, 5), (DOOR, 1), pytest.param(DOOR, 500, marks=pytest.mark.slow), (DOORS, 50), ("commands", 5)],
)
@unhurried
async def test_stored_messages_become_dead_letters_and_can_be_replayed(mesh, to, count, policy):
    hub, desk, laptop = await office(mesh, policy)
    await stored_at(desk, laptop, count, to)
    await revoke(hub)
    await replay(mesh, desk, count)
    await desk.start()
    await (door := Door()).install(desk, to)
    await expect(mesh, door, range(count))


@pytest.mark.parametrize("policy", ["", STAFF], ids=["open", "policy"])
@EVERY_ADDRESS
@unhurried
async def test_running_handler_is_the_last_one(mesh, to, policy):
    hub, desk, laptop = await office(mesh, policy)
    await (door := Door(is_free=False)).install(desk, to)
    await send(laptop, range(5), to)
    await revoke(hub)
    door.is_free = True
    await expect(mesh, door, [0])
    await replay(mesh, desk, 4)
    await expect(mesh, door, range(5))


@EVERY_ADDRESS
@unhurried
async def test_failed_message_is_not_retried(mesh, to):
    hub, desk, laptop = await office(mesh, durable_attempts=100)
    await (door := Door()).install(desk, to)
    door.is_broken = True
    await send(laptop, range(3), to)
    await asyncio.sleep(100)
    await revoke(hub)
    attempts = len(door.begun)
    assert len(await desk.call(desk.network.dead_letters)) == 3
    await expect(mesh, door, [0] * attempts)
    await letters_of(mesh, desk, 3)


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("sender_is_up", [True, False])
@unhurried
async def test_messages_in_the_mailbox_of_a_busy_handler_are_not_handled(mesh, sender_is_up, durable):
    hub, desk, laptop = await office(mesh)
    await (door := Door(is_free=False)).install(desk, concurrency=1)
    await send(hub, [100])
    await send(laptop, range(5), durable=durable)
    await send(hub, [101], durable=False)
    if not sender_is_up:
        await laptop.leave()
    await revoke(hub)
    if durable:
        await letters_of(mesh, desk, 5)
    door.is_free = True
    await expect(mesh, door, [100, 101])


@pytest.mark.parametrize("change", ["revocation", "policy", "policy and revocation"])
@unhurried
async def test_agent_without_a_handler_reads_only_what_is_still_allowed(mesh, change):
    hub, desk, laptop = await office(mesh, STAFF)
    agent = await desk.agent(DOOR)
    await send(laptop, range(5))
    await send(hub, [100])
    if "policy" in change:
        await hub.call(hub.network.apply_policy, SERVERS if change == "policy" else STAFF + "\n")
    if "revocation" in change:
        await revoke(hub)
    assert (await desk.call(anext, agent)).payload == b"100"
    await asyncio.sleep(1)
    assert [letter.attempts for letter in await desk.call(desk.network.dead_letters)] == [0] * 5


@unhurried
async def test_limit_of_dead_letters_loses_no_message_of_a_revoked_machine(mesh):
    count = 100
    hub, desk, laptop = await office(mesh, durable_attempts=1, durable_dead_letter_limit_bytes=10_000)
    await desk.agent(DOOR)
    await send(laptop, range(count))
    await revoke(hub)
    await letters_of(mesh, desk, count)

    await (door := Door()).install(desk, agent_id=DOOR + 1)
    door.is_broken = True
    await send(hub, [0], DOOR + 1)
    *earlier, newest = await desk.call(desk.network.dead_letters)
    assert (len(earlier), newest.from_node) == (count, "hub")


@unhurried
async def test_node_that_was_off_refuses_the_messages_once_it_is_back(mesh):
    hub, desk, laptop = await office(mesh)
    await stored_at(desk, laptop, 5)
    desk.host.kill()
    await revoke(hub)
    await desk.start()
    await letters_of(mesh, desk, 5)


@unhurried
async def test_messages_of_a_machine_that_is_known_to_be_revoked_are_refused_at_the_start(mesh):
    hub, desk, laptop = await office(mesh)
    await Door(is_free=False).install(desk)
    await send(laptop, range(5))
    await revoke(hub)
    await desk.start()
    await letters_of(mesh, desk, 5)


@unhurried
async def test_messages_behind_a_running_handler_are_refused_when_its_agent_closes(mesh):
    hub, desk, laptop = await office(mesh)
    door = Door(is_free=False)
    agent = await door.install(desk)
    await send(laptop, range(5))
    await revoke(hub)
    await desk.call(agent.close)
    door.is_free = True
    await letters_of(mesh, desk, 4)


@unhurried
async def test_messages_behind_a_running_handler_are_replayed_in_order(mesh):
    hub, desk, laptop = await office(mesh)
    await (door := Door(is_free=False)).install(desk)
    await send(laptop, range(3))
    await send(laptop, range(3, 6))
    await revoke(hub)
    door.is_free = True
    await replay(mesh, desk, 5)
    await expect(mesh, door, range(6))


@pytest.mark.parametrize("ahead_s", [3600.0, -3600.0])
@pytest.mark.parametrize("restarts", [True, False])
@unhurried
async def test_clock_of_the_sender_makes_no_difference(mesh, restarts, ahead_s):
    hub, desk, laptop = await office(mesh)
    laptop.host.clock.step_wall(ahead_s)
    await desk.agent(DOOR)
    await send(laptop, range(5))
    laptop.host.kill()
    if restarts:
        await desk.start()
    await revoke(hub)
    await letters_of(mesh, desk, 5)


# -- messages that pass through other nodes ----------------------------------------------------------------------------


@pytest.mark.parametrize("moment", ["before the move", "after the move", "with a replay before the move"])
@pytest.mark.parametrize("former_node", ["stopped", "running"])
@unhurried
async def test_moved_inbox_keeps_its_senders_standing(mesh, former_node, moment):
    certify(mesh.world, {})
    hub = await mesh.node("hub")
    laptop = await mesh.node("laptop")
    desk = SimulatedMachine(mesh, "desk")
    first = await DirectedNode(mesh, "").start_on(desk)
    second = await DirectedNode(mesh, "").start_on(desk)
    await Door(is_free=False).install(second)
    await send(laptop, range(5))
    await stop(laptop)
    await stop(second)
    if former_node == "running" or "replay" in moment:
        second = await DirectedNode(mesh, "").start_on(desk)
    if moment == "after the move":
        reader = await first.agent(DOOR)
        await mesh.until(lambda: first.statistics.durable_inbox_bytes, 20.0)
        await revoke(hub)
        await first.call(reader.close)
        await replay(mesh, first, 5)
    else:
        await revoke(hub)
    if "replay" in moment:
        await replay(mesh, second, 5)
        if former_node == "stopped":
            await stop(second)
    await (door := Door()).install(first)
    await expect(mesh, door, [] if moment == "before the move" else range(5))


@pytest.mark.parametrize(
    ("to", "place"),
    [(DOOR, "server"), ("commands", "server"), (DOOR, "receiver"), (DOORS, "receiver"), ("commands", "receiver")],
)
@unhurried
async def test_messages_forwarded_for_an_ephemeral_machine_are_refused(mesh, to, place):
    hub, desk, laptop = await office(mesh, laptop_roles=(EPHEMERAL_MARK,))
    await Door(is_free=False).install(desk, to)
    await asyncio.sleep(2)
    if place == "server":
        desk.host.kill()
    await send(laptop, range(5), to)
    laptop.host.kill()
    await revoke(hub)
    await desk.start()
    await asyncio.sleep(2)
    await (door := Door()).install(desk, to)
    await expect(mesh, door, [])
    await replay(mesh, desk, 5)
    await expect(mesh, door, range(5))


@unhurried
async def test_messages_that_arrive_after_the_revocation_do_not_wait_for_their_reader(mesh):
    hub, desk, laptop = await office(mesh, laptop_roles=(EPHEMERAL_MARK,))
    await desk.agent(DOOR)
    await asyncio.sleep(2)
    desk.host.kill()
    await send(laptop, range(5))
    laptop.host.kill()
    await revoke(hub)
    await desk.start()
    await asyncio.sleep(2)
    await desk.agent(DOOR)
    await letters_of(mesh, desk, 5)


@pytest.mark.parametrize("to", [DOORS, "commands"], ids=["capability", "queue"])
@unhurried
async def test_work_that_another_machine_has_taken_over_is_refused(mesh, to):
    hub, desk, laptop = await office(mesh)
    await stored_at(desk, laptop, 5, to)
    spare = await mesh.node("spare")
    await (door := Door(is_free=False)).install(spare, to, DOOR + 1)
    await mesh.until(lambda: spare.statistics.durable_kept == 5 and door.begun, 60.0)
    await revoke(hub)
    door.is_free = True
    await expect(mesh, door, [0])
    await replay(mesh, spare, 4)
    await expect(mesh, door, range(5))


# -- replays -----------------------------------------------------------------------------------------------------------


@unhurried
async def test_replayed_events_can_be_taken_over_by_another_member(mesh):
    hub, desk, laptop = await office(mesh)
    await stored_at(desk, laptop, 5, "commands")
    await revoke(hub)
    await replay(mesh, desk, 5)
    await (door := Door()).install(await mesh.node("spare"), "commands")
    await expect(mesh, door, range(5))


@unhurried
async def test_dead_letters_can_be_replayed_to_another_machine(mesh):
    hub, desk, laptop = await office(mesh)
    await stored_at(desk, laptop, 5)
    await revoke(hub)
    await (door := Door()).install(hub, agent_id=DOOR + 1)
    await replay(mesh, desk, 5, to=DOOR + 1)
    await expect(mesh, door, range(5))


@unhurried
async def test_replay_does_not_override_the_policy(mesh):
    hub, desk, laptop = await office(mesh, STAFF)
    await stored_at(desk, laptop, 5)
    await revoke(hub)
    await hub.call(hub.network.apply_policy, SERVERS)
    await (door := Door()).install(desk)
    await replay(mesh, desk, 5)
    await expect(mesh, door, [])
    letters = await desk.call(desk.network.dead_letters)
    assert ["the mesh policy does not allow laptop" in letter.error for letter in letters] == [True] * 5


@unhurried
async def test_replay_does_not_override_a_later_revocation(mesh):
    hub, desk, laptop = await office(mesh)
    await stored_at(desk, laptop, 5)
    await revoke(hub)
    await replay(mesh, desk, 5)
    await hub.call(hub.network.reinstate, "laptop")
    await revoke(hub)
    await letters_of(mesh, desk, 5)


@unhurried
async def test_letter_that_had_failed_earlier_first_reports_the_revocation(mesh):
    hub, desk, laptop = await office(mesh, durable_attempts=1)
    door = Door()
    door.is_broken = True
    agent = await door.install(desk)
    await send(laptop, [0])
    await desk.call(agent.close)
    await revoke(hub)
    (letter,) = await desk.call(desk.network.dead_letters)
    await desk.call(desk.network.replay_dead_letters, [letter.letter])
    await letters_of(mesh, desk, 1)


# -- what is no revocation ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [True, False])
@unhurried
async def test_messages_of_a_forgotten_machine_are_handled(mesh, restarts):
    hub, desk, laptop = await office(mesh)
    await mesh.node("spare")
    await (door := Door(is_free=False)).install(desk)
    await send(laptop, range(5))
    await hub.call(hub.network.revoke, "spare")
    await hub.call(hub.network.forget, "laptop")
    if restarts:
        await desk.start()
        await (door := Door()).install(desk)
    door.is_free = True
    await expect(mesh, door, range(5))


@unhurried
async def test_revoked_machine_still_handles_its_own_messages(mesh):
    hub, _, laptop = await office(mesh)
    await (door := Door(is_free=False)).install(laptop)
    await send(laptop, range(5))
    await revoke(hub)
    await mesh.until(lambda: laptop.incidents("revoked"), 10.0)
    door.is_free = True
    await expect(mesh, door, range(5))


@unhurried
async def test_the_warning_names_the_dead_letters_instead_of_the_policy(mesh, caplog):
    hub, desk, laptop = await office(mesh)
    door = Door()
    door.is_broken = True
    await door.install(desk)
    await send(laptop, [1])
    await revoke(hub)
    await mesh.until(lambda: "zmesh dead-letters list' shows" in caplog.text, 30.0)
    assert "zmesh policy explain" not in caplog.text
