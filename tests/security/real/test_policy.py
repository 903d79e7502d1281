"""A policy in force: what it does not name is refused wherever it arrives, and what it names continues."""

from __future__ import annotations

import asyncio
from pathlib import Path

import aiohttp
import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, link_of, node_of, until
from zmesh import Capability, Refused
from zmesh.errors import MessageRefused
from zmesh.messaging.protocol.control_codec import RefusalsLeft
from zmesh.node.admin.policy import MAX_INHERITED
from zmesh.security import PolicyError
from zmesh.security.keystore import Keystore
from zmesh.security.policy.enforcer import Refusal
from zmesh.security.policy.signed import PolicyOrder
from zmesh.state.causal_history import encode_causes_in_frames
from zmesh.state.channel import Service
from zmesh.state.protocol.crdt import shard_of
from zmesh.state.protocol.kv_codec import encode_raft
from zmesh.state.protocol.raft.messages import VoteRequest
from zmesh.testing import inspect_node
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.node_prompt import run_line

HOME = b"""
[hub]
nodes = ["hub"]
may.offer = ["lights", "doors"]
may.publish-to = ["news.>"]
may.subscribe-to = ["sensors.>"]
may.administer = true

[phone]
nodes = ["phone"]
may.ask = ["lights"]
may.publish-to = ["sensors.*"]
may.subscribe-to = ["news.today"]
"""

PLANNERS = b"""
[desk]
nodes = ["phone"]
may.offer = ["plan"]

[planners]
capabilities = ["plan"]
may.ask = ["doors"]
"""


HUB = b"""
[hub]
nodes = ["hub"]
may.offer = ["doors"]
may.administer = true
"""


async def hub_and_phone(mesh: Mesh) -> tuple[zmesh.AgentNetwork, zmesh.AgentNetwork]:
    return await mesh.node("hub"), await mesh.node("phone")


async def apply(node: zmesh.AgentNetwork, text: bytes, *, observe: bool = False) -> None:
    """Put a policy in force everywhere."""
    status = await node.apply_policy(text, observe=observe, timeout_s=PATIENCE_S)
    assert status.missing == []
    assert len({each.number for each in status.nodes}) == 1


@in_loop
async def test_an_applied_policy_is_in_force_on_all_nodes(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        assert (await phone.policy_status()).number == 0
        await apply(hub, HOME)
        status = await phone.policy_status()
        assert status.text.encode() == HOME
        assert status.by == "hub"
        with pytest.raises(PolicyError, match=r"policy\.toml:1"):
            await hub.apply_policy(b"[")
        assert (await phone.policy_status()).number == status.number


@in_loop
async def test_messages_and_requests_open_sessions_included(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        heard: list[bytes] = []
        for agent_id, capability in ((1, "lights"), (2, "doors")):
            await hub.register_agent(agent_id, [capability], lambda message: heard.append(message.payload) or b"done")
        agent = await phone.register_agent(7)
        await phone.registry.wait_for_agent(2)
        assert (await agent.request(2, b"before")).payload == b"done"

        await apply(hub, HOME)
        assert (await agent.request(1, b"lights")).payload == b"done"
        assert (await agent.request(Capability("lights"), b"by name")).payload == b"done"
        with pytest.raises(Refused, match="does not allow phone to send to agent 2") as known:
            await agent.request(2, b"doors")
        with pytest.raises(Refused, match=r'may\.ask = \["doors"\]'):
            await agent.request(Capability("doors"), b"by name")
        receipt = await agent.send(2, b"doors")
        await until(lambda: receipt.cause, "the sender is told")
        with pytest.raises(MessageRefused, match="does not allow phone"):
            await receipt.delivered()
        assert heard == [b"before", b"lights", b"by name"]
        assert hub.statistics().lost_refused == 2
        assert "may.ask" in str(known.value)

        await apply(hub, b"")
        await agent.request(2, b"after")
        assert heard[-1] == b"after"


@in_loop
async def test_groups_on_either_side(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        heard: dict[str, list[bytes]] = {"hub": [], "phone": []}
        on_hub = await hub.register_agent(1, handler=lambda message: heard["hub"].append(message.payload))
        on_phone = await phone.register_agent(7, handler=lambda message: heard["phone"].append(message.payload))
        await on_phone.join_group("news.>")
        await on_phone.join_group("news.today")
        await on_hub.join_group("sensors.temp")
        await on_hub.publish("news.secret", b"before")
        await until(lambda: heard["phone"], "all is allowed")

        await apply(hub, HOME)
        await (await on_hub.publish("news.secret", b"secret")).delivered()
        await (await on_hub.publish("news.today", b"today")).delivered()
        await until(lambda: b"today" in heard["phone"], "the group that is allowed is heard")
        await on_phone.publish("sensors.temp", b"21")
        await until(lambda: heard["hub"], "what may be published is heard")
        assert heard == {"hub": [b"21"], "phone": [b"before", b"today"]}
        with pytest.raises(Refused, match=r'may\.subscribe-to = \["news.>"\]'):
            await on_phone.join_group("news.>")
        with pytest.raises(Refused, match=r'may\.publish-to = \["news.today"\]'):
            await on_phone.publish("news.today", b"false")
        with pytest.raises(Refused, match=r'may\.send-to = \["everyone"\]'):
            await on_phone.broadcast(b"hello")


@in_loop
async def test_what_a_node_publishes_against_its_own_policy_is_not_heard(home: Path) -> None:
    """The publisher's node is not asked, as one that obeys no policy would not be."""
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        heard: list[bytes] = []
        on_hub = await hub.register_agent(1, handler=lambda message: heard.append(message.payload))
        on_phone = await phone.register_agent(7)
        await on_hub.join_group("sensors.>")
        await apply(hub, HOME)
        node_of(phone).access.install(None)
        await on_phone.publish("sensors.hall.door", b"forbidden")
        await on_phone.broadcast(b"forbidden too")
        await on_phone.publish("sensors.hall", b"allowed")
        await until(lambda: heard and hub.statistics().lost_refused == 2, "what is allowed comes, and no more")
        assert heard == [b"allowed"]


@in_loop
async def test_durable_messages_that_wait_are_checked_when_they_are_handed_out(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        agent = await phone.register_agent(7)
        await (await hub.register_agent(2, ["doors"])).close()
        await hub.register_agent(1, ["lights"])
        heard: list[bytes] = []
        waits = await agent.send(3, b"waits", durable=True)
        keeps = [await hub.register_agent(3, ["doors"])]
        await waits.delivered(PATIENCE_S)
        await keeps[0].close()  # it was read by nobody, and waits in the journal of the hub
        await apply(hub, HOME)
        late = await agent.send(3, b"late", durable=True)
        await hub.register_agent(3, ["doors"], lambda message: heard.append(message.payload))
        for receipt in (waits, late):
            with pytest.raises(MessageRefused, match="does not allow phone to send to agent 3"):
                await receipt.handled(PATIENCE_S)
        allowed = await agent.send(1, b"allowed", durable=True)
        await allowed.delivered(PATIENCE_S)
        assert heard == []


@in_loop
async def test_of_durable_messages_that_were_sent_together_each_is_checked_by_its_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        clerk, planner = await phone.register_agent(7), await phone.register_agent(8, ["plan"])
        doors = await hub.register_agent(3, ["doors"])
        senders = [planner, clerk, clerk, planner, clerk, planner]
        sent = await asyncio.gather(*(sender.send(3, b"%d" % n, durable=True) for n, sender in enumerate(senders)))
        await sent[-1].delivered(PATIENCE_S)
        await doors.close()
        await apply(hub, PLANNERS + HUB)
        heard: list[bytes] = []
        await hub.register_agent(3, ["doors"], lambda message: heard.append(message.payload))
        for receipt, sender in zip(sent, senders, strict=True):
            if sender is planner:
                await receipt.handled(PATIENCE_S)
            else:
                with pytest.raises(MessageRefused, match="does not allow phone to send to agent 3"):
                    await receipt.handled(PATIENCE_S)
        assert heard == [b"0", b"3", b"5"]


@in_loop
async def test_a_member_that_a_new_policy_forbids_gets_no_more_durable_copies(home):
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        heard = []
        for node, agent_id in ((hub, 2), (phone, 7)):
            await (await node.register_agent(agent_id, handler=heard.append)).join_group("news.secret")
        publisher = await hub.register_agent(1)
        await hub.registry.wait_for_agent(7)
        await (await publisher.publish("news.secret", b"before", durable=True)).handled(PATIENCE_S)
        await apply(hub, HOME)
        node_of(phone).access.install(None)  # a machine that somebody has tampered with
        await (await publisher.publish("news.secret", b"after", durable=True)).handled(PATIENCE_S)
    assert sorted((each.to_agent, each.payload) for each in heard) == [(2, b"after"), (2, b"before"), (7, b"before")]


@pytest.mark.parametrize("durable", [False, True])
@in_loop
async def test_a_member_of_a_queue_that_a_new_policy_forbids_gets_no_more_work(home, durable):
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        heard = {"hub": [], "phone": []}
        for node, agent_id in ((phone, 7), (hub, 2)):
            member = await node.register_agent(agent_id, handler=heard[node.node_id].append)
            if node is hub:
                await until(lambda: hub.registry.queues_of("news.secret"), "the hub knows of the queue")
                await member.publish("news.secret", b"before", durable=durable)
                await until(lambda: heard["phone"], "the phone has work")
            await member.join_group("news.secret", queue="crew")
        await apply(hub, HOME.replace(b'["sensors.>"]', b'[">"]'))
        node_of(phone).access.install(None)  # a machine that somebody has tampered with
        publisher = await hub.register_agent(1)
        await asyncio.gather(*(publisher.publish("news.secret", b"after", durable=durable) for _ in range(6)))
        await until(lambda: len(heard["hub"]) + len(heard["phone"]) == 7, "all work is done")
    assert [each.payload for each in heard["phone"]] == [b"before"]


@pytest.mark.parametrize("rule", [b"", b'must-publish-sealed = ["sensors.>"]\n'])
@in_loop
async def test_what_a_node_publishes_durably_against_its_own_policy_is_refused(home, rule):
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        group, heard = "sensors.hall" if rule else "sensors.hall.door", []
        await (await hub.register_agent(1, handler=heard.append)).join_group(group)
        publisher = await phone.register_agent(7)
        await asyncio.gather(phone.registry.wait_for_agent(1), hub.registry.wait_for_agent(7))
        await apply(hub, rule + HOME)
        node_of(phone).access.install(None)  # a machine that somebody has tampered with
        with pytest.raises(MessageRefused):
            await (await publisher.publish(group, b"forbidden", durable=True)).handled(PATIENCE_S)
        assert heard == []


@in_loop
async def test_a_policy_that_this_version_cannot_read_leaves_the_previous_one_in_force(home):
    async with Mesh(home) as mesh:
        hub = await mesh.node("hub")
        number = (await hub.apply_policy(HUB)).number
        node_of(hub).policy.take(PolicyOrder("", number + 1, b"[hub]\nmay.fly = true", False, "hub", 0))
        assert (await hub.policy_status()).number == number
        assert len(inspect_node(hub).incidents_of("policy_not_understood")) == 1
        with pytest.raises(Refused):
            await hub.state.get("door")


@in_loop
async def test_refusals_are_shown_to_administrators_and_to_the_machine_that_has_signed(home):
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        visitor = await mesh.node("visitor")
        await apply(hub, b'[operators]\nnodes = ["phone"]\nmay.administer = true')
        for node in (hub, visitor):
            with pytest.raises(Refused):
                await (await node.register_agent()).publish("news", b"")
        seen = [{each.node for each in (await node.policy_status()).refusals} for node in (hub, phone, visitor)]
    assert seen == [{"hub", "visitor"}, {"hub", "visitor"}, {"visitor"}]


@in_loop
async def test_refusals_are_inherited_only_under_the_policy_that_has_caused_them(home):
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        number = (await hub.apply_policy(HUB, timeout_s=PATIENCE_S)).number
        link_of(phone, "hub").append_control(RefusalsLeft(number - 1, [("read diary", 1)]))
        link_of(phone, "hub").append_control(RefusalsLeft(number, [("read wallet", 2 * MAX_INHERITED)]))
        await phone.activity("hub", PATIENCE_S)  # whose question comes after them
        assert (await hub.policy_status()).refusals == [Refusal("phone", "read wallet", MAX_INHERITED)]


@in_loop
async def test_observing_refuses_nothing_and_lists_what_would_be_refused(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.register_agent(2, ["doors"], lambda message: b"open")
        agent = await phone.register_agent(7)
        await phone.registry.wait_for_agent(2)
        await apply(hub, HOME, observe=True)
        for _ in range(3):
            assert (await agent.request(Capability("doors"), b"")).payload == b"open"
        status = await hub.policy_status()
        assert status.is_observed
        assert [(each.node, each.what) for each in status.refusals] == [("phone", "ask doors")]
        seen = {node.node_id: node.refusals for node in (await phone.policy_status()).nodes}
        assert seen["hub"] == ()  # it is no administrator


@pytest.mark.parametrize("is_client", [False, True])
@in_loop
async def test_observing_lists_what_a_short_program_did_and_no_more(home: Path, is_client: bool) -> None:
    """No other node sees what it publishes, joins or reads. The audit log has each refusal once."""
    async with Mesh(home) as mesh:
        hub = await mesh.node("hub")
        await apply(hub, b'[hub]\nnodes = ["hub"]\nmay.do = "everything"\n', observe=True)
        phone = await mesh.node("phone", client=is_client)
        await until(lambda: node_of(phone).access.is_observing, "it has the policy")
        agent = await phone.register_agent()
        await agent.publish("gossip", b"")
        await agent.join_group("secrets")
        await phone.state.put("diary", b"", consistency=zmesh.ConsistencyLevel.QUORUM, timeout_s=PATIENCE_S)
        await phone.state.get("wallet")
        name = phone.node_id.partition("/")[0]
        await phone.leave_network()
        await until(lambda: hub.registry.is_alone, "the hub asks it no more")
        listed = {(each.node, each.what) for each in (await hub.policy_status()).refusals}
    acts = ["publish to gossip", "subscribe to secrets", "write diary", "read wallet"]
    assert listed == {(name, act) for act in acts}
    logged = [each for each in Keystore(home, "default").audit().entries() if each.target == "publish to gossip"]
    assert [each.count for each in logged] == [1]


@in_loop
async def test_a_node_that_may_not_offer_a_capability_is_asked_by_nobody_and_warned(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await phone.register_agent(8, ["lights"], lambda message: b"false")
        asking = await phone.register_agent(7)
        assert (await asking.request(Capability("lights"), b"")).payload == b"false"
        await apply(hub, HOME)
        assert 'it needs the line may.offer = ["lights"]' in caplog.text
        with pytest.raises(zmesh.UnknownAgent, match="allows to serve it"):
            await asking.request(Capability("lights"), b"")
        await hub.register_agent(1, ["lights"], lambda message: b"true")
        await phone.registry.wait_for_agent(1)
        answers = [await asking.request(Capability("lights"), b"") for _ in range(4)]
        assert {answer.payload for answer in answers} == {b"true"}


@pytest.mark.slow
@in_loop
async def test_the_first_message_of_a_new_agent_is_not_refused(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.register_agent(1, ["lights"], lambda message: b"on")
        await phone.registry.wait_for_agent(1)
        await apply(hub, HOME + PLANNERS)
        await hub.register_agent(2, ["doors"], lambda message: b"open")
        await phone.registry.wait_for_agent(2)
        for number in range(100, 110):
            agent = await phone.register_agent(number, ["plan"])
            assert (await agent.request(2, b"")).payload == b"open"


@in_loop
async def test_what_waits_in_a_mailbox_is_checked_again(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        reads = await hub.register_agent(2, ["doors"])
        agent = await phone.register_agent(7)
        await phone.registry.wait_for_agent(2)
        receipt = await agent.send(2, b"waits")
        asking = asyncio.create_task(agent.request(2, b"waits too"))
        await until(lambda: hub.statistics().messages_delivered == 2, "both wait")
        await hub.registry.wait_for_agent(7, PATIENCE_S)
        await apply(hub, HOME)
        with pytest.raises(Refused):
            await asking
        with pytest.raises(MessageRefused):
            await receipt.handled(PATIENCE_S)
        reading = asyncio.create_task(anext(reads))
        await phone.register_agent(8)
        assert not reading.done()
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


# -- shared state and locks --------------------------------------------------------------------------------------------

HOUSEHOLD = b"""
[hub]
nodes = ["hub"]
may.do = "everything"

[phone]
nodes = ["phone"]
may.read = ["rooms.>"]
may.write = ["rooms.kitchen.*"]
may.lock = ["washing"]
"""


@in_loop
async def test_strong_keys_and_locks(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.state.strong("rooms.kitchen.light").put(b"on")
        await hub.state.strong("doors.front").put(b"locked")
        await apply(hub, HOUSEHOLD)
        kitchen, front = phone.state.strong("rooms.kitchen.light"), phone.state.strong("doors.front")
        assert await kitchen.get() == b"on"
        await kitchen.put(b"off")
        assert await hub.state.strong("rooms.kitchen.light").get() == b"off"
        assert list(await phone.state.strong_items("rooms.")) == ["rooms.kitchen.light"]
        async with phone.coordinator.lock("washing"):
            pass
        for refused in (front.get(), front.put(b"open"), phone.state.strong_items(), phone.state.strong_snapshot()):
            with pytest.raises(Refused, match=r"does not allow phone .* it needs the line may\."):
                await refused
        with pytest.raises(Refused, match=r'may\.lock = \["doors"\]'):
            await phone.coordinator.lock("doors").acquire()
        assert await hub.state.strong("doors.front").get() == b"locked"


@in_loop
async def test_the_strong_store_refuses_what_a_node_asks_against_its_own_policy(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.state.strong("doors.front").put(b"locked")
        await phone.state.strong("doors.front").get()
        watch = phone.state.strong("doors.front").watch()
        assert await anext(watch) == b"locked"
        await apply(hub, HOUSEHOLD)
        node_of(phone).access.install(None)  # a machine that somebody has tampered with
        allowed = phone.state.strong("rooms.kitchen.light")
        refused, done = await asyncio.gather(
            phone.state.strong("doors.front").put(b"open"), allowed.put(b"on"), return_exceptions=True
        )
        assert isinstance(refused, Refused)
        assert 'it needs the line may.write = ["doors.front"]' in str(refused)
        assert not isinstance(done, BaseException)
        with pytest.raises(Refused):
            await phone.coordinator.lock("doors").acquire()
        await hub.state.strong("doors.front").put(b"open")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(watch), 1.0)


@in_loop
async def test_the_commands_for_shared_state_ask_only_for_what_they_need(home: Path) -> None:
    from tests.gateway.support.gateways import new_token, shown
    from zmesh.gateway.mcp.assistant import Assistant
    from zmesh.gateway.mcp.toolbox import ToolRequest
    from zmesh.gateway.raw_json import raw_of
    from zmesh.gateway.server import ServerSettings, serving

    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.state.put("mail.phone", b"read by the hub alone")
        await until(lambda: "mail.phone" in node_of(phone).state_host.weak.keys(""), "the phone has a copy")
        await apply(hub, HOUSEHOLD.replace(b'["rooms.kitchen.*"]', b'["mail.phone"]'))
        context = CommandContext(phone, PATIENCE_S, lambda report: None, agent=await phone.register_agent())
        for line in ("state put doors.front open", "state delete doors.front"):
            answer = await run_line(context, line)
            assert answer is not None
            assert 'it needs the line may.write = ["doors.front"]' in answer.lines[0]
        answer = await run_line(context, "state put mail.phone 'I am late'")
        assert answer is not None
        assert answer.lines == ["written"]
        answer = await run_line(context, "state counter mail.phone --add 1")
        assert answer is not None
        assert answer.lines == ["the amount was added; this node is not allowed to read the total"]
        assistant = Assistant("helper")
        await assistant.register(phone)
        put = ToolRequest("put", raw_of({"key": "mail.phone", "text": "later still"}), None, lambda *_: None, {}, 0.0)
        assert "written" in (await assistant.run(put)).texts[0]
        async with (
            serving(phone, ServerSettings()) as url,
            aiohttp.ClientSession(url, headers=shown(new_token(phone))) as client,
        ):
            for method in ("PUT", "DELETE"):
                async with client.request(method, "/v1/state/mail.phone") as response:
                    assert response.status == 200, await response.text()
            async with client.post("/v1/counter/mail.phone") as response:
                assert await response.json() is None
            async with client.ws_connect("/v1/socket") as socket:
                await socket.send_json({"op": "hello"})
                await socket.receive()
                await socket.send_json({"op": "add", "id": 1, "key": "mail.phone"})
                assert (await socket.receive_json())["other"] == {"counter": None}


@in_loop
async def test_shared_values_are_read_and_written_as_the_policy_says(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await hub.state.register("doors.front").set("locked")
        await phone.state.register("rooms.hall").set("dark")
        await apply(hub, HOUSEHOLD)
        light = phone.state.register("rooms.kitchen.light")
        await light.set("on")
        async for value in hub.state.register("rooms.kitchen.light").watch():
            if value == "on":
                break
        assert await phone.state.register("rooms.hall").value() == "dark"
        assert await hub.state.register("rooms.hall").value() == "dark"
        assert await phone.state.keys() == ["rooms.hall", "rooms.kitchen.light"]
        for refused in (
            phone.state.register("doors.front").value(),
            phone.state.register("rooms.hall").set("bright"),
            phone.state.put("rooms.hall", b"bright"),
            phone.state.get("doors.front"),
            phone.state.delete("rooms.hall"),
            anext(phone.state.watch("doors")),  # it would wait for ever
        ):
            with pytest.raises(Refused, match=r"does not allow phone to (read|write) "):
                await refused
        quorum = zmesh.ConsistencyLevel.QUORUM
        await hub.state.put("rooms.kitchen.heat", b"21", consistency=quorum)
        found = await phone.state.get("rooms.kitchen.heat", consistency=quorum)
        assert found is not None
        assert found.data == b"21"


@in_loop
async def test_the_strong_store_moves_to_machines_that_may_keep_it(home: Path) -> None:
    """The phone has a vote until then, and what it was told is not lost."""
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        shelf = await mesh.node("shelf")
        await hub.state.strong("doors.front").put(b"locked")

        async def voters_are(*names: str) -> None:
            while True:
                voters = (await hub.state.strong_status()).voters
                if {voter.node_id for voter in voters} == set(names):
                    return
                await asyncio.sleep(0.05)

        await voters_are("hub", "phone", "shelf")
        await apply(hub, HOUSEHOLD.replace(b'nodes = ["hub"]', b'nodes = ["hub", "shelf"]'))
        await voters_are("hub")  # the shelf has a copy, and no vote: two voters are no better than one
        assert await shelf.state.strong("doors.front").get() == b"locked"
        with pytest.raises(Refused):
            await phone.state.strong("doors.front").get()


NO_STATE = b"""
[hub]
nodes = ["hub"]
may.do = "everything"

[phone]
nodes = ["phone"]
may.subscribe-to = ["news"]
"""


@in_loop
async def test_who_may_not_keep_the_strong_store_has_no_say_in_it(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await apply(hub, NO_STATE)
        await hub.state.strong("doors.front").put(b"locked")
        member = node_of(hub).state_host.strong.replica
        assert member is not None
        request = VoteRequest(member.machine.state.group_id, 1000, 1000, 1000, is_pre_vote=False, is_transfer=True)
        node_of(phone).state_host.channel.send("hub", Service.RAFT, encode_raft(request), is_urgent=True)
        await _until_heard(hub, phone)
        assert (await hub.state.strong_status()).term < 1000


@in_loop
async def test_who_may_use_no_state_cannot_make_others_wait_for_writes(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await apply(hub, NO_STATE)
        causal = zmesh.ConsistencyLevel.CAUSAL
        await hub.state.put("doors.front", b"locked", consistency=causal)
        for note in encode_causes_in_frames({shard_of("doors.front"): {"phone~1": 7}}):  # a write that will never come
            node_of(phone).state_host.channel.send("hub", Service.CAUSES, note, is_urgent=True)
        await _until_heard(hub, phone)
        found = await hub.state.get("doors.front", consistency=causal, timeout_s=10.0)
        assert found is not None
        assert found.data == b"locked"


@in_loop
async def test_writer_with_few_rights_gives_up_its_own_lost_write(home: Path) -> None:
    async with Mesh(home) as mesh:
        hub, phone = await hub_and_phone(mesh)
        await apply(hub, NO_STATE + b'may.write = ["doors.*"]\n')
        causal = zmesh.ConsistencyLevel.CAUSAL
        written = await phone.state.put("doors.front", b"locked", consistency=causal)
        node_of(hub).state_host.past.add(
            {shard_of("doors.front"): dict.fromkeys([*written.vector_clock, "phone~1"], 7)}
        )
        found = await hub.state.get("doors.front", consistency=causal, timeout_s=PATIENCE_S)
        assert found is not None
        assert found.data == b"locked"


async def _until_heard(hub: zmesh.AgentNetwork, phone: zmesh.AgentNetwork) -> None:
    """What the phone has sent before has arrived: a message that is refused comes after it."""
    before = hub.statistics().lost_refused
    await hub.register_agent(1, ["lights"])
    node_of(phone).access.install(None)
    await phone.registry.wait_for_agent(1)
    await (await phone.register_agent(7)).send(1, b"forbidden")
    await until(lambda: hub.statistics().lost_refused > before, "the message has come")
