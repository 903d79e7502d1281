"""Keyed agents whose code fails, hangs, is crowded or deadlocks, on the virtual clock."""

import asyncio
import gc
import re
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest

import zmesh
from tests.coordinator.keyed.test_keyed import ask
from tests.support.directed import directed, hub_of
from zmesh.coordinator.keyed.runner import HELD_UP_S, STOP_S, RunningKey
from zmesh.coordinator.keyed.table import SLOTS, slot_of

pytestmark = pytest.mark.computes

KEY = "key"
NEIGHBOUR, THIRD, *_ = (key for key in map(str, range(2000)) if slot_of(key.encode()) == slot_of(KEY.encode()))
AGENT_ID = re.compile(r"\d{6}")


async def for_ever():
    await asyncio.Event().wait()


async def deaf():
    while True:
        with suppress(asyncio.CancelledError):
            await for_ever()


async def cancelled_from_within():
    task = asyncio.create_task(for_ever())
    task.cancel()
    await task


class Rooms:
    """Agents that answer with their node's name. A payload is seconds to work, "deaf", or NAME/KEY to ask."""

    def __init__(self, on_stop=None):
        self.on_stop = on_stop
        self.made, self.stopped = Counter(), Counter()
        self.handled = []
        self.offers = {}

    async def offer(self, node, name="room", **options):
        def make(key, state):
            return Room(self, node.name, key, state)

        agents = self.offers[node.name, name] = await node.call(node.coordinator.keyed, name, make, **options)
        return agents


class Room:
    def __init__(self, rooms, node, key, state):
        self.rooms, self.node, self.key, self.state = rooms, node, key, state
        assert rooms.made[key] == rooms.stopped[key], "the agent before this one was stopped"
        rooms.made[key] += 1

    def ask(self, key, name="room"):
        return self.rooms.offers[self.node, name].request(key)

    async def handle(self, message):
        order = message.payload.strip().decode()
        self.rooms.handled.append(order)
        if order == "deaf":
            await deaf()
        elif "/" in order:
            await asyncio.sleep(0.1)
            name, key = order.split("/")
            await asyncio.gather(self.ask(key, name))
        elif order:
            await asyncio.sleep(float(order))
        return self.node.encode()

    async def stop(self):
        self.rooms.stopped[self.key] += 1
        if self.rooms.on_stop is not None:
            await self.rooms.on_stop(self)


async def hosts(mesh, rooms, **options):
    """The node "first" runs the agent of KEY, and the hub only calls."""
    hub, first = await hub_of(mesh), await mesh.node("first")
    theirs = await rooms.offer(first, **options)
    await ask(first, theirs)
    return hub, first, theirs


async def drain_begins(mesh, rooms, hub, first):
    """Returns the agents as the hub has them, when "first" has handed over all that it can."""
    await first.call(first.network.set_maintenance, True)
    ours = await rooms.offer(hub)
    await mesh.until(lambda: ours.owned >= SLOTS - 1, 5.0)
    return ours


# -- stop() ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("on_stop", "kind"),
    [(cancelled_from_within, "keyed_failed"), pytest.param(deaf, "keyed_hung", marks=pytest.mark.slow)],
)
@directed
async def test_an_agent_moves_whatever_its_stop_does_and_holds_up_no_other_key(mesh, on_stop, kind):
    rooms = Rooms(lambda room: on_stop() if room.key == KEY else asyncio.sleep(0))
    hub, first, _ = await hosts(mesh, rooms)
    ours = await drain_begins(mesh, rooms, hub, first)
    await ask(hub, ours, key=NEIGHBOUR, timeout_s=1.5)
    assert await ask(hub, ours, timeout_s=STOP_S + 2) == b"hub"
    assert (rooms.made[KEY], rooms.stopped[KEY]) == (2, 1)
    assert "room 'key'" in first.incidents(kind)[0]
    rooms.on_stop = None


@pytest.mark.slow
@directed
async def test_an_idle_agent_that_hangs_in_stop_keeps_no_other_from_ending_and_nothing_is_left_of_a_key(mesh):
    rooms, hub = Rooms(lambda room: for_ever() if room.key == KEY else asyncio.sleep(0)), await hub_of(mesh)
    agents = await rooms.offer(hub, "brief", idle_s=0.5)
    for key in (KEY, NEIGHBOUR, *"abcdefgh"):
        await ask(hub, agents, key=key)
    await mesh.until(lambda: agents.running == 1 and len(rooms.stopped) == 10, 1.0)
    await mesh.until(lambda: not agents.running, STOP_S + 1)
    await asyncio.sleep(0.2)  # until the next check for idle agents
    gc.collect()
    kept = [each.name.key for each in gc.get_objects() if type(each) is RunningKey and each.name.name == "brief"]
    assert len(kept) <= 2, "only the variables of loops may still refer to a key"


@pytest.mark.slow
@directed
async def test_an_agent_whose_lease_is_lost_is_stopped_even_if_its_handler_does_not_end(mesh):
    rooms = Rooms()
    _, first, theirs = await hosts(mesh, rooms, ttl_s=3.0)
    asking = first.call(theirs.request, NEIGHBOUR, b"deaf")
    await mesh.until(lambda: "deaf" in rooms.handled, 1.0)
    with mesh.paused("first"):
        await asyncio.sleep(4.0)
    with pytest.raises(zmesh.NetworkError):
        await asking
    await mesh.until(lambda: rooms.stopped == {KEY: 1, NEIGHBOUR: 1}, 2.0)


@directed
async def test_the_last_host_leaves_and_its_agents_save_their_state_whatever_they_ask_or_handle(mesh):
    async def save(room):
        with suppress(zmesh.NetworkError):
            await room.ask("parent" if room.key == KEY else KEY)
        await room.state.put(b"saved")

    rooms = Rooms(save)
    hub, first, theirs = await hosts(mesh, rooms)
    ours = await hub.call(hub.coordinator.keyed, "room")
    await ask(first, theirs, key="other")
    busy = hub.call(ours.request, NEIGHBOUR, b"deaf", timeout_s=60)
    await mesh.until(lambda: "deaf" in rooms.handled, 1.0)
    await first.leave()
    with pytest.raises(zmesh.PeerLost):
        await busy
    assert rooms.stopped == rooms.made
    assert len(await hub.call(hub.network.state.strong_items, "room/")) == len(rooms.made)


@pytest.mark.slow
@directed
async def test_stop_is_answered_by_another_key_of_its_own_slot(mesh):
    answers = []

    async def report(room):
        if room.key == KEY:
            answers.append(await room.ask(NEIGHBOUR))

    rooms = Rooms(report)
    hub, first, _ = await hosts(mesh, rooms)
    ours = await drain_begins(mesh, rooms, hub, first)
    await mesh.until(lambda: ours.owned == SLOTS, 3.0)
    assert (len(answers), rooms.stopped) == (1, rooms.made)


@pytest.mark.slow
@directed
async def test_a_leave_that_is_cancelled_still_stops_the_agents(mesh):
    rooms = Rooms()
    _, first, theirs = await hosts(mesh, rooms)
    first.call(theirs.request, KEY, b"20").cancel()
    await mesh.until(lambda: "20" in rooms.handled, 1.0)
    with pytest.raises(TimeoutError):
        await first.call(lambda: asyncio.wait_for(first.network.leave_network(), 1.0))
    assert rooms.stopped == {KEY: 1}


# -- the factory and handlers ------------------------------------------------------------------------------------------


@directed
async def test_a_factory_that_fails_is_reported_and_its_tasks_outlast_the_first_request(mesh):
    attempts, later = count(), []

    class Fussy:
        def __init__(self, key, state):
            if not next(attempts):
                raise asyncio.CancelledError
            later.append(asyncio.create_task(self.call_back(key)))

        async def call_back(self, key):
            await asyncio.sleep(1.0)
            await agents.request(key)

        def handle(self, message):
            return b""

    hub = await hub_of(mesh)
    agents = await hub.call(hub.coordinator.keyed, "room", Fussy)
    with pytest.raises(zmesh.HandlerFailed, match=r"^room 'key' raised CancelledError"):
        await ask(hub, agents)
    assert "room 'key' raised CancelledError in the factory" in hub.incidents("keyed_failed")[0]
    await ask(hub, agents, timeout_s=0.5)
    await mesh.until(later[0].done, 2.0)
    later[0].result()


@directed
async def test_a_handler_that_ignores_its_cancellation_is_replaced(mesh):
    rooms, hub = Rooms(), await hub_of(mesh)
    agents = await rooms.offer(hub)
    await ask(hub, agents)
    with pytest.raises(zmesh.RequestTimeout, match=r"^room 'key' on hub did not answer within 1 s$"):
        await ask(hub, agents, b"deaf", timeout_s=1.0)
    await ask(hub, agents, timeout_s=STOP_S + 1)
    assert (rooms.made[KEY], rooms.stopped[KEY]) == (2, 1)
    assert "room 'key' was still in handle()" in hub.incidents("keyed_hung")[0]


# -- busy and crowded keys ---------------------------------------------------------------------------------------------


@directed
async def test_a_busy_agent_that_is_to_move_holds_up_no_other_key_and_is_named(mesh):
    rooms = Rooms()
    hub, first, theirs = await hosts(mesh, rooms)
    busy = first.call(theirs.request, KEY, b"%g" % (HELD_UP_S + 2))
    ours = await drain_begins(mesh, rooms, hub, first)
    assert await ask(hub, ours, key=NEIGHBOUR, timeout_s=0.5) == b"first"
    assert (await busy).payload == b"first"
    assert await ask(hub, ours, key=NEIGHBOUR, timeout_s=0.5) == b"hub"
    assert "room 'key' cannot move" in first.incidents("keyed_held_up")[0]


@directed
async def test_a_drain_ends_although_the_keys_of_a_slot_are_never_idle_together(mesh):
    rooms = Rooms()
    hub, first, theirs = await hosts(mesh, rooms)

    async def keep_busy(key, after_s):
        await asyncio.sleep(after_s)
        while (await theirs.request(key, b"1.5")).payload == b"first":
            pass

    callers = [first.call(keep_busy, key, 0.5 * number) for number, key in enumerate((KEY, NEIGHBOUR, THIRD))]
    await asyncio.sleep(1.1)
    await drain_begins(mesh, rooms, hub, first)
    await asyncio.wait_for(asyncio.gather(*callers), 10.0)


@pytest.mark.parametrize("caller", ["hub", pytest.param("first", marks=pytest.mark.slow)])
@directed
async def test_crowded_keys_hold_up_no_other_and_keep_the_order_of_their_requests(mesh, caller):
    rooms, hub = Rooms(), await hub_of(mesh)
    first = await mesh.node("first", handler_concurrency=4, window_bytes=512 * 1024)
    theirs, ours = await rooms.offer(first), await hub.call(hub.coordinator.keyed, "room")
    node, agents = (hub, ours) if caller == "hub" else (first, theirs)
    await ask(node, agents)
    orders = [f"0.0{number + 10}" for number in range(40)]
    crowd = [node.call(agents.request, KEY, order.encode().ljust(100_000)) for order in ["2", *orders]]
    crowd += [node.call(agents.request, f"busy {number}", b"2".ljust(200_000)) for number in range(6)]
    await asyncio.sleep(0.5)
    await ask(node, agents, key=NEIGHBOUR, timeout_s=0.5)
    with pytest.raises(zmesh.RequestTimeout, match="other requests from this node are also queued for that agent"):
        await ask(node, agents, timeout_s=0.1)
    await asyncio.gather(*crowd)
    assert [order for order in rooms.handled if order in orders] == orders


# -- circles -----------------------------------------------------------------------------------------------------------


@directed
async def test_one_request_of_a_deadlock_fails_at_once_and_names_the_cycle(mesh):
    rooms = Rooms()
    hub, first, _ = await hosts(mesh, rooms)
    ours, _, desks = await rooms.offer(hub), await rooms.offer(hub, "desk"), await rooms.offer(first, "desk")
    await mesh.until(lambda: ours.owned == desks.owned == SLOTS // 2, 10.0)
    here, there = (next(key for key in "abcdefgh" if ours.node_of(key) == node) for node in ("hub", "first"))
    for circle in ([f"room/{here}"], [f"room/{here}", f"room/{there}"], [f"room/{here}", "desk/z", f"room/{there}"]):
        members = [each.split("/") for each in circle]
        for name, key in members:
            await ask(hub, rooms.offers["hub", name], key=key)
        asked = (
            ask(hub, rooms.offers["hub", name], following.encode(), key, timeout_s=1.0)
            for (name, key), following in zip(members, circle[1:] + circle[:1], strict=True)
        )
        (error,) = (each for each in await asyncio.gather(*asked, return_exceptions=True) if type(each) is not bytes)
        assert all(f"{name} {key!r}" in error.error_text for name, key in members)
        assert not AGENT_ID.search(str(error))
    assert any("waits for itself" in reason for reason in hub.incidents("keyed_circle"))


@directed
async def test_an_agent_may_ask_itself_from_a_task_that_it_does_not_wait_for(mesh):
    reminders = []

    class Planner:
        async def handle(self, message):
            if message.payload:
                reminders.append(asyncio.create_task(agents.request(KEY)))
                await asyncio.sleep(1.0)

    hub = await hub_of(mesh)
    agents = await hub.call(hub.coordinator.keyed, "plan", lambda key, state: Planner())
    await ask(hub, agents, b"remind me")
    await mesh.until(reminders[0].done, 1.0)
    assert (reminders[0].result().payload, hub.incidents("keyed_circle")) == (b"", [])


# -- the Raft store --------------------------------------------------------------------------------------------------


@directed
async def test_a_request_outlasts_a_restart_of_the_store_and_then_names_the_machine_to_start(mesh):
    rooms = Rooms()
    hub, first, theirs = await hosts(mesh, rooms)
    mesh.kill("hub")
    await asyncio.sleep(1.0)
    asking = first.call(theirs.request, KEY)
    await asyncio.sleep(1.0)
    await hub.start()
    await asking
    mesh.kill("hub")
    await asyncio.sleep(1.0)
    for timeout_s in (6.0, 0.1):
        with pytest.raises(zmesh.MinorityPartition, match=r"not delivered to room 'key': .*start hub"):
            await ask(first, theirs, timeout_s=timeout_s)


@pytest.mark.slow
@directed
async def test_agents_answer_while_the_leader_of_the_store_is_slow(mesh):
    rooms = Rooms()
    _, first, theirs = await hosts(mesh, rooms)

    async def compute():
        while True:
            with mesh.paused("hub"):
                await asyncio.sleep(0.7)
            await asyncio.sleep(0.001)

    computing = asyncio.create_task(compute())
    await asyncio.sleep(6.0)
    for _ in range(10):
        await ask(first, theirs, timeout_s=0.1)
        await asyncio.sleep(0.2)
    computing.cancel()
    assert rooms.made == {KEY: 1}


@pytest.mark.slow
@pytest.mark.parametrize("sleeper", ["hub", "second"])
@directed
async def test_all_keys_answer_on_all_nodes_soon_after_a_node_was_stalled(mesh, sleeper):
    class Echo:
        def handle(self, message):
            return b""

    nodes = [await hub_of(mesh), await mesh.node("first"), await mesh.node("second")]
    offers = [await node.call(node.coordinator.keyed, "echo", lambda key, state: Echo()) for node in nodes]

    async def ask_all(timeout_s):
        pairs = zip(nodes, offers, strict=True)
        options = {"timeout_s": timeout_s, "idempotent": True}
        await asyncio.gather(*(ask(node, each, key=key, **options) for node, each in pairs for key in "abcdefghijkl"))

    await asyncio.sleep(3.0)
    await ask_all(1.0)
    with mesh.paused(sleeper):
        await asyncio.sleep(45.0)
    woke_at = mesh.now
    await ask_all(8.0)
    await mesh.until(lambda: all(each.owned >= SLOTS // 3 for each in offers), woke_at + 9.0 - mesh.now)
    await ask_all(1.0)
