"""Agents that are addressed by a key, one rule at a time, on the virtual clock."""

import asyncio

import pytest

import zmesh
from tests.coordinator.test_singletons import LONG_VALIDITY
from tests.support.directed import directed, hub_of
from zmesh.coordinator.keyed.table import SLOTS
from zmesh.coordinator.singletons import VALIDITY_S

pytestmark = pytest.mark.computes


class Clerks:
    """Agents that answer with the name of their node: at once, or after as many seconds as the payload says."""

    def __init__(self, mesh):
        self.mesh = mesh
        self.events = []  # (what, node)
        self.times = {}  # of the last such event

    def note(self, what, node):
        self.events.append((what, node.name))
        self.times[what, node.name] = self.mesh.now

    def offer(self, node, **options):
        return node.call(node.coordinator.keyed, "clerks", lambda key, state: Clerk(self, node), **options)


class Clerk:
    def __init__(self, clerks, node):
        self._clerks, self._node = clerks, node
        clerks.note("made", node)

    def handle(self, message):
        self._clerks.note("begun", self._node)
        return self._work(float(message.payload)) if message.payload else self._node.name.encode()

    async def _work(self, seconds):
        await asyncio.sleep(seconds)
        self._clerks.note("done", self._node)
        return self._node.name.encode()

    async def stop(self):
        await asyncio.sleep(0.2)
        self._clerks.note("stopped", self._node)


async def ask(node, agents, payload=b"", key="key", **options):
    return (await node.call(agents.request, key, payload, **options)).payload


async def first_has_the_key(mesh, clerks, **settings):
    """Both nodes offer the agents. Returns each with them, and a key whose agent runs on the node "first"."""
    hub, first = await hub_of(mesh), await mesh.node("first", **settings)
    theirs, ours = await clerks.offer(first), await clerks.offer(hub)
    await mesh.until(lambda: ours.owned == theirs.owned == SLOTS // 2, 10.0, "each has its half")
    key = next(key for key in "abcdefgh" if ours.node_of(key) == "first")
    assert await ask(first, theirs, key=key) == b"first"
    return first, theirs, hub, ours, key


# -- leases ------------------------------------------------------------------------------------------------------------


@directed
async def test_a_plain_handler_runs_only_while_its_node_relies_on_its_lease(mesh):
    clerks, _, first = Clerks(mesh), await hub_of(mesh), await mesh.node("first")
    agents = await clerks.offer(first)
    await ask(first, agents)
    with mesh.paused("hub"):
        await asyncio.sleep(VALIDITY_S)
        asking = first.call(agents.request, "key")
        await asyncio.sleep(0.5)
        assert clerks.events.count(("begun", "first")) == 1
    assert (await asking).payload == b"first"
    assert clerks.events == [("made", "first"), ("begun", "first"), ("begun", "first")]


@directed
async def test_the_next_owner_waits_as_long_as_the_last_one_relies_on_its_lease(mesh):
    clerks = Clerks(mesh)
    first, theirs, hub, ours, key = await first_has_the_key(mesh, clerks, timings=LONG_VALIDITY)

    async def keep_asking():
        while True:
            await theirs.request(key)
            await asyncio.sleep(0.1)

    first.call(keep_asking).cancel()  # nobody reads the error that ends it
    cut_at = mesh.now
    mesh.cut("first")
    assert await ask(hub, ours, key=key, idempotent=True, timeout_s=9.5) == b"hub"  # before the lease runs out
    await asyncio.sleep(1.0)
    assert cut_at + 4.0 < clerks.times["begun", "first"] < clerks.times["begun", "hub"]


@directed
async def test_agents_end_with_the_lease_of_their_node_and_their_requests_say_so(mesh):
    clerks, _, first = Clerks(mesh), await hub_of(mesh), await mesh.node("first")
    agents = await clerks.offer(first, ttl_s=3.0)
    await ask(first, agents)
    asking = first.call(agents.request, "key", b"2")
    with mesh.partition("first"):
        with pytest.raises(zmesh.HandlerFailed, match="whether the agent acted on the request is unknown"):
            await asking
        await asyncio.sleep(1.5)
        assert agents.running == 0, "what they remember may be out of date"
    assert await ask(first, agents, timeout_s=20.0) == b"first"
    assert [what for what, _ in clerks.events] == ["made", "begun", "begun", "stopped", "made", "begun"]


@pytest.mark.parametrize("key", ["key", "other"])
@directed
async def test_a_request_that_no_agent_has_begun_outlasts_the_lease(mesh, key):
    clerks, _, first = Clerks(mesh), await hub_of(mesh), await mesh.node("first")
    agents = await clerks.offer(first, ttl_s=3.0)
    await ask(first, agents)
    with mesh.partition("first"):
        await asyncio.sleep(VALIDITY_S)
        asking = first.call(agents.request, key, timeout_s=20.0)
        await asyncio.sleep(3.5)
        assert clerks.events.count(("begun", "first")) == 1
    assert (await asking).payload == b"first"
    assert clerks.events[-2:] == [("made", "first"), ("begun", "first")]


@directed
async def test_a_request_waits_for_the_next_owner_if_the_last_one_is_dead(mesh):
    clerks = Clerks(mesh)
    _, _, hub, ours, key = await first_has_the_key(mesh, clerks)
    mesh.kill("first")
    await asyncio.sleep(0.2)
    assert await ask(hub, ours, key=key, timeout_s=2.0) == b"hub"
    assert (ours.node_of(key), ours.owned) == ("hub", SLOTS)


@directed
async def test_a_caller_knows_the_owners_at_once_and_waits_while_none_is_alive(mesh):
    clerks, hub, first = Clerks(mesh), await hub_of(mesh), await mesh.node("first")
    await ask(first, await clerks.offer(first))
    agents = await hub.call(hub.coordinator.keyed, "clerks")
    assert agents.node_of("key") == "first"
    mesh.power_off("first")
    await asyncio.sleep(3.0)
    asking = hub.call(agents.request, "key")
    await first.start()
    await clerks.offer(first)
    assert (await asking).payload == b"first"


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("has_waited", [False, True])
@directed
async def test_only_an_idempotent_request_is_repeated_when_its_node_is_lost(mesh, idempotent, has_waited):
    clerks, hub, first = Clerks(mesh), await hub_of(mesh), await mesh.node("first")
    agents = await hub.call(hub.coordinator.keyed, "clerks")
    if not has_waited:
        await ask(first, await clerks.offer(first))
        clerks.events.clear()
    asking = hub.call(agents.request, "key", b"1", idempotent=idempotent)
    if has_waited:
        await clerks.offer(first)
    await mesh.until(lambda: ("begun", "first") in clerks.events, 2.0)
    await first.start()
    await clerks.offer(first)
    if idempotent:
        assert (await asking).payload == b"first"
    else:
        with pytest.raises(zmesh.PeerLost):
            await asking


# -- one message at a time ---------------------------------------------------------------------------------------------


@directed
async def test_an_agent_gets_its_next_message_when_it_has_answered_the_last(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    agents = await clerks.offer(hub)
    await ask(hub, agents)
    clerks.events.clear()
    await asyncio.gather(*(ask(hub, agents, payload) for payload in (b"0.1", b"0.1", b"")))
    assert [what for what, _ in clerks.events] == ["begun", "done", "begun", "done", "begun"]


@directed
async def test_an_agent_moves_when_it_has_answered_and_stopped_and_takes_waiting_requests_along(mesh):
    clerks = Clerks(mesh)
    first, theirs, hub, ours, key = await first_has_the_key(mesh, clerks)
    clerks.events.clear()
    at_work, waiting = (hub.call(ours.request, key, payload) for payload in (b"1", b""))
    await mesh.until(lambda: clerks.events, 1.0)
    assert not await first.call(first.network.drain, 5.0)
    assert ((await at_work).payload, (await waiting).payload) == (b"first", b"hub")
    assert clerks.events == [
        *((what, "first") for what in ("begun", "done", "stopped")),
        *((what, "hub") for what in ("made", "begun")),
    ]
    assert (theirs.owned, theirs.running) == (0, 0)


@directed
async def test_an_agent_ends_when_it_is_idle_and_not_while_it_is_used(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    agents = await clerks.offer(hub, idle_s=1.0)
    for _ in range(5):
        await ask(hub, agents)
        await asyncio.sleep(0.9)
    assert ("stopped", "hub") not in clerks.events
    await mesh.until(lambda: not agents.running, 0.5)
    assert clerks.events[-1] == ("stopped", "hub")


@directed
async def test_a_request_that_comes_while_its_agent_stops_goes_to_a_new_one(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    agents = await clerks.offer(hub, idle_s=0.5)
    await ask(hub, agents)
    await asyncio.sleep(0.6)  # it has begun to stop, which takes 0.2 s
    await ask(hub, agents)
    assert [what for what, _ in clerks.events] == ["made", "begun", "stopped", "made", "begun"]


@directed
async def test_an_agent_in_constant_use_is_never_idle(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    agents = await clerks.offer(hub, idle_s=0.2)
    for _ in range(20):
        await ask(hub, agents)
        await asyncio.sleep(0.05)
    assert clerks.events.count(("made", "hub")) == 1


@directed
async def test_an_agent_that_fails_to_stop_ends_all_the_same(mesh, caplog):
    class Stubborn:
        def handle(self, message):
            return None

        def stop(self):
            raise ValueError("not now")

    hub = await hub_of(mesh)
    agents = await hub.call(hub.coordinator.keyed, "clerks", lambda key, state: Stubborn(), idle_s=0.2)
    assert [await ask(hub, agents), await ask(hub, agents)] == [b"", b""]
    await mesh.until(lambda: not agents.running, 0.5)
    assert "clerks 'key' raised an exception in stop()" in caplog.text


@directed
async def test_an_agent_gets_its_key_and_its_payload_as_they_were_sent(mesh):
    class Echo:
        def __init__(self, key, state):
            self.key = key

        def handle(self, message):
            return bytearray(self.key.encode() + b"|" + message.payload)

    hub = await hub_of(mesh)
    agents = await hub.call(hub.coordinator.keyed, "echo", Echo)
    for key in ("k", "\N{GREEK SMALL LETTER PI}", "x" * 255) * 2:
        assert await ask(hub, agents, b"\1payload", key) == key.encode() + b"|\1payload"
    with pytest.raises(zmesh.UsageError, match="1 to 255 bytes"):
        await ask(hub, agents, key="x" * 256)


@directed
async def test_a_request_that_has_waited_ends_at_the_time_that_its_caller_gave(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    agents, began = await clerks.offer(hub), mesh.now
    with pytest.raises(zmesh.RequestTimeout, match="within 2 s"):
        await ask(hub, agents, b"10", timeout_s=2.0)
    assert mesh.now - began == pytest.approx(2.0, abs=0.1)


# -- maintenance -------------------------------------------------------------------------------------------------------


@directed
async def test_a_node_in_maintenance_takes_no_agents_until_that_is_over(mesh):
    clerks, hub = Clerks(mesh), await hub_of(mesh)
    await hub.call(hub.network.set_maintenance, True)
    agents = await clerks.offer(hub)
    await asyncio.sleep(1.0)
    assert (agents.owned, agents.node_of("key")) == (0, None)
    await hub.call(hub.network.set_maintenance, False)
    assert await ask(hub, agents, timeout_s=2.0) == b"hub"


@directed
async def test_a_drain_waits_until_agents_have_stopped(mesh):
    class Slow:
        def handle(self, message):
            return b""

        async def stop(self):
            await asyncio.sleep(3.0)

    hub = await hub_of(mesh)
    agents = await hub.call(hub.coordinator.keyed, "slow", lambda key, state: Slow())
    await ask(hub, agents)
    assert (await hub.call(hub.network.drain, 2.0)).work == 1
    assert not await hub.call(hub.network.drain, 2.0)


@directed
async def test_a_node_that_leaves_stops_its_agents_and_hands_them_over(mesh):
    clerks = Clerks(mesh)
    first, _, hub, ours, key = await first_has_the_key(mesh, clerks)
    await first.leave()
    assert clerks.events[-1] == ("stopped", "first")
    assert await ask(hub, ours, key=key, timeout_s=VALIDITY_S / 2) == b"hub"
