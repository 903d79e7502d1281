"""Members of groups that want only the newest message."""

import asyncio
import struct

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import HUB, OPEN
from tests.security.simulated.test_policy_changes import pair as hub_and_phone
from tests.support.directed import directed
from tests.support.meshes import simulated
from tests.support.real_meshes import give_up_peer, link_of, near_size, node_of
from zmesh import MessagePriority
from zmesh.messaging.groups.conflating_publisher import MAX_WAITING_BYTES
from zmesh.messaging.linger import Bridged

HEAD = struct.Struct("<qd")
FILLING = bytes(20_000)  # too large to share a frame


class Eye:
    """Notes the number and the age of each picture, and needs ``seconds`` for it."""

    def __init__(self, mesh, seconds=0.0):
        self.mesh, self.seconds, self.messages, self.numbers, self.ages_s = mesh, seconds, [], [], []

    async def __call__(self, message):
        number, taken_at = HEAD.unpack_from(message.payload)
        self.messages.append(message)
        self.numbers.append(number)
        self.ages_s.append(self.mesh.now - taken_at)
        await asyncio.sleep(self.seconds)

    async def read(self, agent):
        async for message in agent:
            await self(message)


async def film(mesh, camera, count, group="camera", **options):
    receipts = []
    for number in range(count):
        began = mesh.now
        receipts.append(await camera.publish(group, HEAD.pack(number, mesh.now) + FILLING, **options))
        assert not number or mesh.now == began, "the camera has waited"
        await asyncio.sleep(1 / 30)
    return receipts


async def subscriber(node, eye, group="camera", *, reads=False, **options):
    agent = await node.agent(handler=None if reads else eye.__call__)
    await node.call(agent.join_group, group, newest=True, **options)
    if reads:
        node.call(eye.read, agent)
    return agent


async def studio(mesh):
    a = await mesh.node("a")
    camera = await a.agent(1)
    await a.call(camera.publish, "other", b"")
    return a, await mesh.node("b"), camera


def superseded(*nodes):
    return sum(node.statistics.lost_superseded for node in nodes)


@pytest.mark.parametrize(("is_local", "reads"), [(False, False), (False, True), (True, True)])
@directed
async def test_a_slow_conflating_subscriber_gets_new_pictures_and_the_others_are_counted_unsent(mesh, is_local, reads):
    a, b, camera = await studio(mesh)
    await subscriber(a if is_local else b, eye := Eye(mesh, 0.2), reads=reads)
    receipts = await a.call(film, mesh, camera, 20)
    await asyncio.sleep(0.5)
    assert max(eye.ages_s[:-1]) < 0.05
    assert eye.numbers[-1] == 19
    assert superseded(a, b) == 20 - len(eye.numbers) > 10
    assert b.statistics.bytes_received < (len(eye.numbers) + 2) * len(FILLING)
    why = await b.call(b.network.why, receipts[3].message_id)
    assert (why.state, why.cause) == ("failed", "superseded")
    assert sum(loss.count for loss in a.network.losses()) == a.statistics.lost_superseded
    assert eye.messages[0].message_id == receipts[0].message_id


@directed
async def test_fast_slow_and_ordinary_members_share_a_node(mesh):
    a, b, camera = await studio(mesh)
    fast, slow, ordinary = Eye(mesh), Eye(mesh, 0.2), Eye(mesh)
    await subscriber(b, fast)
    await subscriber(b, slow, "*")
    await subscriber(b, beside := Eye(mesh, 0.15))
    await b.call((await b.agent(handler=ordinary.__call__)).join_group, "camera")
    await a.call(film, mesh, camera, 15)
    await asyncio.sleep(0.5)
    assert fast.numbers == ordinary.numbers == list(range(15))
    assert max(slow.ages_s[:-1] + beside.ages_s[:-1]) < 0.07
    assert superseded(a, b) == 30 - len(slow.numbers) - len(beside.numbers)


@directed
async def test_each_name_and_publisher_is_served_with_a_new_picture(mesh):
    a, b, camera = await studio(mesh)
    second, own = await a.agent(2), await b.agent(3)
    agent = await subscriber(b, eye := Eye(mesh, 0.15), "camera.*")
    await b.call(agent.join_group, "camera.>", newest=True)
    await asyncio.gather(
        a.call(film, mesh, camera, 40, "camera.front"),
        a.call(film, mesh, camera, 40, "camera.back"),
        a.call(film, mesh, second, 40, "camera.front"),
        b.call(film, mesh, own, 40, "camera.front"),
    )
    assert max(eye.ages_s[:8]) < 0.1
    await asyncio.sleep(2)
    last = [(one.group, one.from_agent) for one, number in zip(eye.messages, eye.numbers, strict=True) if number == 39]
    assert sorted(last) == [("camera.back", 1), ("camera.front", 1), ("camera.front", 2), ("camera.front", 3)]
    assert len({(one.group, one.from_agent) for one in eye.messages[:8]}) == 4


@directed
async def test_a_frozen_conflating_subscriber_holds_nobody_up_and_wakes_to_a_new_picture(mesh):
    a, b, camera = await studio(mesh)
    await subscriber(b, eye := Eye(mesh))
    filming = a.call(film, mesh, camera, 25)
    await asyncio.sleep(0.11)
    with mesh.paused("b"):
        await asyncio.sleep(0.5)
    await filming
    assert max(eye.ages_s) < 0.05
    assert superseded(a, b) == 25 - len(eye.numbers) > 10


@directed
async def test_the_last_picture_of_a_killed_camera_is_still_handed_over(mesh):
    a, b, camera = await studio(mesh)
    agent = await b.agent()
    await b.call(agent.join_group, "camera", newest=True)
    await a.call(film, mesh, camera, 1)
    mesh.kill("a")
    await asyncio.sleep(0.1)
    assert (await asyncio.wait_for(b.call(anext, agent), 0.3)).from_agent == 1


@directed
async def test_a_camera_that_leaves_delivers_its_last_pictures_first(mesh):
    a, b, camera = await studio(mesh)
    late, member = await b.agent(), await b.agent()
    await b.call(late.join_group, "camera", newest=True)
    await b.call(member.join_group, "large")
    await a.call(film, mesh, camera, 3)
    await a.call(camera.publish, "large", bytes(9 << 20))
    await a.leave()
    await asyncio.sleep(1)
    assert HEAD.unpack_from((await b.call(anext, late)).payload)[0] == 2
    assert len((await b.call(anext, member)).payload) == 9 << 20


@directed
async def test_a_burst_leaves_the_last_message_of_each_key_and_priority(mesh):
    a, b, camera = await studio(mesh)
    got = []

    async def slowly(message):
        got.append((message.key, message.payload, message.priority))
        await asyncio.sleep(0.01 if message.priority is MessagePriority.CRITICAL else 1)

    async def burst():
        for number in range(100):
            await camera.publish("arm", b"%d" % number, key="xy"[number % 2])
        await asyncio.sleep(0.1)
        await camera.publish("arm", b"stop", key="x", priority=MessagePriority.CRITICAL)
        await camera.publish("arm", b"later", key="x")

    await b.call((await b.agent(handler=slowly)).join_group, "arm", newest=True)
    await a.call(burst)
    await asyncio.sleep(0.05)
    assert got[1:] == [("x", b"stop", MessagePriority.CRITICAL)]
    await asyncio.sleep(3)
    assert {key: payload for key, payload, _ in got} == {"x": b"later", "y": b"99"}
    assert superseded(a, b) == 102 - len(got) >= 97


@directed
async def test_pictures_of_a_higher_priority_come_first_and_starve_no_others(mesh):
    a, b, camera = await studio(mesh)
    await subscriber(b, eye := Eye(mesh, 0.05), "*", reads=True)
    urgent = a.call(film, mesh, camera, 40, "front", priority=MessagePriority.HIGH)
    await asyncio.gather(urgent, a.call(film, mesh, camera, 40, "back"))
    assert 1 <= [message.group for message in eye.messages[2:20]].count("back") <= 3


@directed
async def test_a_stop_reaches_a_conflating_subscriber_once_while_its_link_is_stuck(mesh):
    a, b, camera = await studio(mesh)
    await subscriber(b, eye := Eye(mesh))
    await asyncio.sleep(0.1)
    transport = link_of(a.network, "b").transport
    send, stuck = transport.send, []
    transport.send = lambda parts: stuck.append(parts) or True
    await a.call(film, mesh, camera, 1)
    await a.call(camera.publish, "camera", HEAD.pack(-1, mesh.now), priority=MessagePriority.CRITICAL)
    await asyncio.sleep(0.01)
    assert eye.numbers == [-1]
    transport.send = send
    await a.call(lambda: [send(parts) for parts in stuck])
    await asyncio.sleep(0.1)
    assert eye.numbers == [-1, 0]


@directed
async def test_a_conflating_subscriber_gets_last_values_and_can_change_its_way_and_leave(mesh):
    a, b, camera = await studio(mesh)
    await a.call(a.network.retain, "camera", zmesh.Retention(last=3))
    await a.call(film, mesh, camera, 3)
    agent = await subscriber(b, eye := Eye(mesh, 0.1), last_values=True)
    await asyncio.sleep(0.2)
    assert [(number, one.retained) for number, one in zip(eye.numbers, eye.messages, strict=True)] == [(2, True)]
    await b.call(agent.join_group, "camera")
    await a.call(film, mesh, camera, 4)
    await b.call(agent.leave_group, "camera")
    await a.call(film, mesh, camera, 2)
    assert (eye.numbers, superseded(a, b)) == ([2, 0, 1, 2, 3], 0)
    with pytest.raises(zmesh.UsageError, match="a queue group receives every message"):
        await b.call(agent.join_group, "camera", newest=True, queue="workers")


@directed
async def test_rounds_continue_after_a_session_was_given_up(mesh):
    a, b, camera = await studio(mesh)
    await subscriber(b, eye := Eye(mesh, 0.1))
    filming = a.call(film, mesh, camera, 20)
    await asyncio.sleep(0.05)
    with mesh.partition("b"):
        await asyncio.sleep(0.1)
        await b.call(give_up_peer, b.network, "a")
    await b.call(b.network.why, "a:1")
    await filming
    await mesh.until(lambda: eye.numbers[-1] == 19, 5)


@simulated
async def test_conflating_subscribers_get_durable_messages_and_obey_the_policy(mesh):
    (hub, phone), got = await hub_and_phone(mesh), []
    agent = await phone.register_agent(7, handler=lambda message: got.append(message.payload))
    await agent.join_group("news", newest=True)
    chair = await hub.register_agent(1)
    await (await chair.publish("news", b"durable", durable=True)).handled(5)
    await hub.apply_policy(HUB, timeout_s=0.001)
    before = phone.statistics().bytes_received
    await chair.publish("news", FILLING)
    await asyncio.sleep(1)
    assert phone.statistics().bytes_received - before < len(FILLING)
    await hub.apply_policy(OPEN)
    await asyncio.sleep(1)
    await chair.publish("news", b"allowed")
    await asyncio.sleep(0.1)
    assert got == [b"durable", b"allowed"]


@simulated
async def test_the_first_message_of_a_late_camera_arrives_in_a_wide_mesh(mesh, monkeypatch):
    near_size(monkeypatch, 1)
    a, _ = await mesh.pair()
    agent = await a.register_agent(2)
    await agent.join_group("camera.*", newest=True)
    camera = await (await mesh.node("c")).register_agent(1)
    await camera.publish("camera.front", b"first")
    assert (await asyncio.wait_for(anext(agent), 1)).payload == b"first"


@directed
async def test_own_messages_are_still_skipped_while_the_node_shuts_down(mesh):
    a, _, _ = await studio(mesh)
    agent = await subscriber(a, eye := Eye(mesh))
    await a.call(node_of(a.network).linger.deliver, 1.0, Bridged.EVENTS)

    async def burst():
        for number in range(3):
            await agent.publish("camera", HEAD.pack(number, mesh.now))

    await a.call(burst)
    await asyncio.sleep(0.1)
    assert (eye.numbers, superseded(a)) == ([], 0)


@directed
async def test_delivery_continues_after_a_larger_replacement_has_evicted_itself(mesh):
    a, _, camera = await studio(mesh)
    # The fast member keeps requesting rounds, which pile up for the slow one.
    await subscriber(a, Eye(mesh))
    await subscriber(a, slow := Eye(mesh, 1.0))
    small = HEAD.pack(0, 0)
    large = bytes(MAX_WAITING_BYTES // 8 + 1)
    for key, payload in zip("0123456781", [small] * 2 + [large] * 8, strict=True):
        await a.call(camera.publish, "camera", payload, key=key)
        await asyncio.sleep(0.01)
    await asyncio.sleep(10)
    await a.call(camera.publish, "camera", small, key="9")
    await asyncio.sleep(1)
    assert [message.key for message in slow.messages] == list("023456789")
