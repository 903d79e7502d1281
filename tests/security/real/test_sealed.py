"""Sealed messages and values between nodes: what others keep or pass on shows nothing."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import zmesh
from tests.support.census import components_of
from tests.support.real_meshes import PATIENCE_S, Mesh, always_batch, config, in_loop, link_of, node_of, read, until
from zmesh import Capability, ConsistencyLevel, MessageFailed, Refused, UsageError
from zmesh.messaging.runtime import unsealed
from zmesh.security.crypto.sealing import purpose_of_message
from zmesh.security.crypto.session_keys import SESSION_MAGIC, SessionKey
from zmesh.security.keystore import Keystore
from zmesh.tools.commands.state import get as state_get
from zmesh.tools.framework import context as commands

SECRET = b"the code of the door is 1234"


def found_on_disk(home: Path, text: bytes = SECRET) -> list[Path]:
    found = []
    for path in home.rglob("*"):
        with suppress(FileNotFoundError):  # a running node has renamed it
            if path.is_file() and text in path.read_bytes():
                found.append(path)
    return found


@in_loop
@pytest.mark.parametrize("size", [0, 28, 100_000, 3_000_000])
async def test_a_sealed_message_comes_as_it_was_sent(home: Path, size: int) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        heard: list[zmesh.AgentMessage] = []
        for node, agent_id in ((a, 1), (b, 2)):
            await node.register_agent(agent_id, ["door"], heard.append)
        agent = await a.register_agent(7)
        await a.registry.wait_for_agent(2)
        payload = bytes(size)
        for to in (2, 1):  # on the other node, and on the same one
            receipt = await agent.send(to, payload, sealed=True, message_type=zmesh.MessageType.QUERY)
            await receipt.handled(PATIENCE_S)
        assert [(each.payload, each.from_agent, each.message_type) for each in heard] == [
            (payload, 7, zmesh.MessageType.QUERY)
        ] * 2
        await (await agent.send(Capability("door"), b"whoever", sealed=True)).handled(PATIENCE_S)
        assert heard[-1].payload == b"whoever"


@in_loop
async def test_a_drain_finishes_sealed_work_and_moves_only_the_rest(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        finished: list[bytes] = []
        moved: list[bytes] = []
        has_moved = asyncio.Event()

        async def finish(message: zmesh.AgentMessage) -> None:
            await has_moved.wait()
            finished.append(message.payload)

        def take_over(message: zmesh.AgentMessage) -> None:
            moved.append(message.payload)
            has_moved.set()

        await b.register_agent(2, ["door"], finish, concurrency=1)
        agent = await a.register_agent(7)
        await a.registry.wait_for_agent(2)
        for payload in (b"first", b"second", b"plain", b"third"):
            receipt = await agent.send(Capability("door"), payload, sealed=payload != b"plain")
        await receipt.delivered(PATIENCE_S)
        await a.register_agent(1, ["door"], take_over)
        await b.drain(PATIENCE_S)
        assert (finished, moved) == ([b"first", b"second", b"third"], [b"plain"])


async def sealed_header(node: zmesh.AgentNetwork, agent: zmesh.Agent, to: int | Capability) -> bytes:
    """Send a sealed message to node b, and return the start of what goes on the wire, which identifies the key."""
    await agent.send(to, SECRET, sealed=True)
    payload = link_of(node, "b").record_groups[-1].payloads[-1]
    assert payload.startswith(SESSION_MAGIC)
    assert SECRET not in payload
    return payload[:100]


def holds_a_key(agent):
    return any(isinstance(each, SessionKey) for each in components_of(agent))


@in_loop
async def test_messages_share_a_key_until_it_is_discarded(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.messaging.sender.KEY_LIFETIME_S", 0.01)  # simulated nodes have no keys
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        agent = await a.register_agent(7)
        await b.register_agent(2, ["door"], lambda message: None)
        await a.registry.wait_for_agent(2)
        await a.wait_for_news()
        await agent.request(2)
        headers = set()
        for expected in (1, 2):
            headers |= {await sealed_header(a, agent, to) for to in (2, 2, Capability("door"))}
            assert len(headers) == expected
            assert holds_a_key(agent)
            await until(lambda: not holds_a_key(agent), "the idle sender has discarded the key")


@in_loop
async def test_sealed_messages_keep_their_order_and_options_among_plain_ones(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent = await a.register_agent(7)
        reader = await b.register_agent(2)
        await a.registry.wait_for_agent(2)
        sent = [(b"%d" % n * (9000 if n % 50 == 3 else 1), zmesh.MessageType(n // 7 % 2)) for n in range(300)]
        for number, (payload, message_type) in enumerate(sent):
            await agent.send(2, payload, message_type=message_type, sealed=number % 11 > 0)
        assert [(each.payload, each.message_type) for each in await read(reader, len(sent))] == sent
        await agent.send(2, sealed=True)
        await agent.send(2, sealed=True, priority=zmesh.MessagePriority.LOW)
        await agent.send(2, sealed=True, priority=zmesh.MessagePriority.LOW, ttl_ms=600_000)
        options = sorted((each.priority.name, each.ttl > 0) for each in await read(reader, 3))
        assert options == [("LOW", False), ("LOW", True), ("NORMAL", False)]


@in_loop
async def test_sealed_messages_follow_an_agent_that_restarts_or_moves(home: Path) -> None:
    async with Mesh(home) as mesh:
        a = await mesh.node("a")
        agent = await a.register_agent(7)
        for name in ("b", "b", "c"):
            node = await mesh.node(name)
            reader = await node.register_agent(2)
            await a.registry.wait_for_agent(2, PATIENCE_S)
            for _ in range(2):
                await agent.send(2, SECRET, sealed=True)
            assert [each.payload for each in await read(reader, 2)] == [SECRET] * 2
            await node.leave_network()
            await until(lambda: a.registry.agent(2) is None, "a knows that the node has left")


@in_loop
async def test_a_message_that_sealing_makes_too_large_is_refused_by_its_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(max_message_bytes=1 << 20)
        agent = await a.register_agent(7)
        await b.register_agent(2)
        await a.registry.wait_for_agent(2)
        with pytest.raises(zmesh.MessageTooLarge, match="after sealing"):
            await agent.send(2, bytes(1 << 20), sealed=True)


@in_loop
async def test_no_journal_holds_the_text_of_a_sealed_durable_message(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent, reader = await a.register_agent(7), await b.register_agent(2)
        await a.registry.wait_for_agent(2)
        plain = await agent.send(2, b"plain and durable", durable=True)
        sealed = await agent.send(2, SECRET, durable=True, sealed=True)
        assert found_on_disk(home, SESSION_MAGIC) == [], "each stored message has a key of its own"
        await asyncio.gather(plain.delivered(PATIENCE_S), sealed.delivered(PATIENCE_S))  # in the journal of b
        assert found_on_disk(home, b"plain and durable")
        assert found_on_disk(home) == []
        async with asyncio.timeout(PATIENCE_S):
            assert (await anext(reader)).payload == b"plain and durable"
            assert (await anext(reader)).payload == SECRET
        assert found_on_disk(home) == []


@in_loop
async def test_a_sealed_message_survives_restarts_and_failures_of_its_handler(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent = await a.register_agent(7)
        await b.register_agent(2)
        await a.registry.wait_for_agent(2)
        await b.leave_network()
        await until(lambda: a.registry.agent(2) is None, "a knows that b has left")
        with pytest.raises(
            zmesh.UnknownAgent, match=r"not registered on any node: wait for it with .*wait_for_agent\(2\)"
        ):
            await agent.send(2, SECRET, sealed=True)
        receipt = await agent.send(2, SECRET, durable=True, sealed=True)
        again = await mesh.node("b")
        heard: list[bytes] = []

        def fail_once(message: zmesh.AgentMessage) -> None:
            heard.append(message.payload)
            if len(heard) == 1:
                raise ValueError("not now")

        await again.register_agent(2, handler=fail_once)
        await receipt.handled(PATIENCE_S)
        assert heard == [SECRET, SECRET]


@in_loop
async def test_what_was_sealed_for_one_node_is_refused_by_another_that_has_the_agent_now(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        agent, _ = await a.register_agent(7), await b.register_agent(2)
        await a.registry.wait_for_agent(2)
        await b.leave_network()
        await until(lambda: a.registry.agent(2) is None, "a knows that b has left")
        receipt = await agent.send(2, SECRET, durable=True, sealed=True)
        c = await mesh.node("c")
        heard: list[zmesh.AgentMessage] = []
        await c.register_agent(2, handler=heard.append)
        with pytest.raises(MessageFailed, match="sealed by a for b, not for c"):
            await receipt.handled(PATIENCE_S)
        assert heard == []


@in_loop
async def test_what_one_node_has_sealed_another_cannot_send(home: Path) -> None:
    """Somebody has found the message on a disk, and sends it again."""
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        sealed = node_of(a).sealer.seal(SECRET, ["b"], purpose_of_message(7, 2))
        runtime = node_of(b).plane.runtime
        assert unsealed(runtime, "a", [sealed], purpose_of_message(7, 2)) == [SECRET]
        with pytest.raises(Refused, match=r"the message was sealed .* by a, but sent by thief"):
            unsealed(runtime, "thief", [sealed], purpose_of_message(7, 2))
        with pytest.raises(Refused, match=", not for 'message from agent 7 to agent 3'"):
            unsealed(runtime, "a", [sealed], purpose_of_message(7, 3))


async def until_there(node: zmesh.AgentNetwork, key: str) -> None:
    async with asyncio.timeout(PATIENCE_S):
        async for _ in node.state.watch(key):
            return


@in_loop
async def test_replicas_keep_a_sealed_value_and_cannot_read_it(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp, relay = await mesh.node("desk"), await mesh.node("lamp"), await mesh.node("relay")
        for level in (ConsistencyLevel.EVENTUAL, ConsistencyLevel.QUORUM, ConsistencyLevel.STRONG):
            key = f"door {level.name}"
            await desk.state.put(key, SECRET, readers=["lamp", "desk"], consistency=level, timeout_s=PATIENCE_S)
            await desk.state.flushed()

            if level is not ConsistencyLevel.STRONG:  # which all nodes have at once
                await asyncio.gather(until_there(lamp, key), until_there(relay, key))
            found = await lamp.state.get(key, consistency=level, timeout_s=PATIENCE_S)
            assert found is not None
            assert found.data == SECRET
            with pytest.raises(Refused, match=f"value of '{key}'.*: the data was sealed by desk for lamp, desk"):
                await relay.state.get(key, consistency=level, timeout_s=PATIENCE_S)
        assert found_on_disk(home) == []
        with pytest.raises(UsageError, match=r"readers=\['desk'\]"):
            await desk.state.put("door", SECRET, readers="lamp")


@in_loop
async def test_sealing_a_value_may_be_the_first_thing_that_a_program_does(home: Path) -> None:
    async with Mesh(home) as mesh:
        await mesh.node("desk")
        async with zmesh.AgentNetwork(config(home, "lamp")) as lamp:  # the mesh's own nodes wait until they are met
            await lamp.state.put("door", SECRET, readers=["desk"])


@in_loop
async def test_a_backup_of_a_replica_shows_nothing_of_a_sealed_value(home: Path, tmp_path: Path) -> None:
    async with Mesh(home) as mesh:
        desk = await mesh.node("desk")
        await desk.state.put("door", SECRET, readers=["desk"])
        await desk.state.put("open", b"for everybody")
        await desk.state.flushed()
    files = Keystore(home, "default").state_files()["desk"]
    zmesh.back_up_state(files.weak, tmp_path / "copy")
    data = (tmp_path / "copy").read_bytes()
    assert b"for everybody" in data
    assert SECRET not in data


# -- a relay's memory and traffic --------------------------------------------------------------------------------------

OPEN = b"what everybody may read"


@pytest.mark.slow
@in_loop
async def test_the_memory_of_a_relay_shows_nothing_of_what_is_sealed(home: Path) -> None:
    """It hears the group, and keeps a copy of the values: of those that are not sealed the text is found there."""
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        reader, agent = await lamp.register_agent(2), await desk.register_agent(1)
        await reader.join_group("news")
        relay = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-m", "tests.support.programs.relay_child", str(home), desk.info().addresses[0]),
            stdout=asyncio.subprocess.PIPE,
            cwd=Path(__file__).parents[3],
        )
        assert relay.stdout is not None
        try:
            async with asyncio.timeout(PATIENCE_S):
                assert await relay.stdout.readline() == b"ready\n"
                topic = node_of(desk).agent_manager.groups.publisher.topic("news")
                await until(lambda: {"lamp", "relay"} <= set(topic.readers()), "both have subscribed")
                await desk.registry.wait_for_nodes(3, PATIENCE_S)
                sealed = desk.seal(SECRET, ["lamp"], "news")
                for payload in (OPEN, sealed):
                    await agent.publish("news", payload)
                await desk.state.put("door open", OPEN)
                await desk.state.put("door", SECRET, readers=["lamp", "desk"])
                told = {await relay.stdout.readline() for _ in range(4)}
            assert told == {b"%d\n" % len(OPEN), b"%d\n" % len(sealed), b"door\n", b"door open\n"}
            assert [(await anext(reader)).payload for _ in range(2)] == [OPEN, sealed]
            opened = lamp.unseal(sealed, "news")
            assert (opened.data, opened.node_id) == (SECRET, "desk")
            with pytest.raises(Refused, match="for lamp, not for desk"):
                desk.unseal(sealed, "news")
            assert is_in_memory(relay.pid, OPEN)
            assert not is_in_memory(relay.pid, SECRET)
        finally:
            relay.terminate()
            await relay.wait()


def is_in_memory(pid: int, text: bytes) -> bool:
    """Whether the text is anywhere in the memory that a process can write."""
    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text(encoding="utf-8").splitlines():
            place, rights, *_ = line.split()
            begin, end = (int(each, 16) for each in place.split("-"))
            if rights.startswith("rw"):
                memory.seek(begin)
                with suppress(OSError):  # it was given back meanwhile, or is the kernel's
                    if text in memory.read(end - begin):
                        return True
    return False


# -- where the policy wants it -----------------------------------------------------------------------------------------

POLICY = b"""
must-be-sealed = ["secrets/>"]

[everyone]
may.do = "everything"
"""


@in_loop
async def test_the_policy_can_want_values_sealed(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.apply_policy(POLICY, timeout_s=PATIENCE_S)
        for level in (ConsistencyLevel.EVENTUAL, ConsistencyLevel.STRONG):
            for node in (a, b):
                with pytest.raises(
                    Refused, match=r"requires the value of 'secrets/door' to be sealed .* readers=\['desk'\]"
                ):
                    await node.state.put("secrets/door", SECRET, consistency=level, timeout_s=PATIENCE_S)
            await a.state.put(f"secrets/{level.name}", SECRET, readers=["a"], consistency=level, timeout_s=PATIENCE_S)
        for refused in (a.state.counter, a.state.register, a.state.set, a.state.map):
            with pytest.raises(Refused, match="sealed"):
                refused("secrets/door")
        with pytest.raises(Refused, match="sealed"):
            await a.state.strong("secrets/door", timeout_s=PATIENCE_S).put(SECRET)
        await a.state.put("open/door", OPEN)


@in_loop
async def test_the_strong_store_refuses_an_open_value_of_a_node_that_does_not_mind(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        await a.state.strong("open", timeout_s=PATIENCE_S).put(OPEN)  # a holds the store
        await a.apply_policy(POLICY, timeout_s=PATIENCE_S)
        node_of(b).access.install(None)  # a machine that somebody has tampered with
        with pytest.raises(Refused, match="requires the value of 'secrets/door' to be sealed"):
            await b.state.strong("secrets/door", timeout_s=PATIENCE_S).put(SECRET)


GROUP_POLICY = b"""
must-publish-sealed = ["alarms.>"]

[everyone]
may.do = "everything"
"""


@in_loop
async def test_the_policy_can_want_what_is_published_sealed(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        b.retain("alarms.>", zmesh.Retention(last=10))
        sender, tampered, reader = await a.register_agent(1), await b.register_agent(2), await a.register_agent(3)
        await tampered.publish("alarms.fire", b"from before the policy")
        await a.apply_policy(GROUP_POLICY, timeout_s=PATIENCE_S)
        await reader.join_group("alarms.fire", last=10)
        for agent in (sender, tampered):
            with pytest.raises(
                Refused, match=r"'alarms.fire' to be sealed .*: use agent.publish\('alarms.fire', payload, sealed=True"
            ):
                await agent.publish("alarms.fire", OPEN)
        await sender.publish("news", OPEN)

        node_of(b).access.install(None)  # a machine that somebody has tampered with
        await tampered.publish("alarms.fire", OPEN)
        await tampered.publish("alarms.fire", SECRET, sealed=True)
        async with asyncio.timeout(PATIENCE_S):
            assert (await anext(reader)).payload == SECRET

        worker = await a.register_agent(4)
        await worker.join_group("alarms.hall", queue="crew")
        await until(lambda: b.registry.queues_of("alarms.hall"), "b knows of the queue")
        await tampered.publish("alarms.hall", OPEN)
        refused = {"publish to alarms.fire", "publish to alarms.hall"}
        await until(lambda: refused == {each.what for each in node_of(a).access.refusals()}, "both are refused")


@in_loop
async def test_a_durable_message_to_a_group_is_sealed_for_each_member_that_is_known(
    home: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")
        await a.apply_policy(GROUP_POLICY, timeout_s=PATIENCE_S)
        sender = await a.register_agent(1)
        heard: list[tuple[int | None, bytes]] = []

        def hear(message: zmesh.AgentMessage) -> None:
            heard.append((message.to_agent, message.payload))

        for node, agent_id in ((b, 2), (c, 3)):
            await (await node.register_agent(agent_id, handler=hear)).join_group("alarms.fire")
        with pytest.raises(Refused, match="sealed=True"):
            await sender.publish("alarms.fire", SECRET, durable=True)
        await until(lambda: a.registry.agent(2) and a.registry.agent(3), "the sender knows both agents")
        while len({*heard}) < 2:  # until it knows that both are members
            await asyncio.sleep(0)
            with suppress(zmesh.UnknownAgent):
                await (await sender.publish("alarms.fire", b"first", durable=True, sealed=True)).handled(PATIENCE_S)
        await b.leave_network()
        await c.leave_network()
        await until(lambda: not a.registry.agent(2) and not a.registry.agent(3), "both have left")
        a.registry.forget("c")  # as after ten minutes
        receipt = await sender.publish("alarms.fire", SECRET, durable=True, sealed=True)
        assert a.statistics().lost_unknown_agent == 1
        assert found_on_disk(home) == []

        def fail_once(message: zmesh.AgentMessage) -> None:
            hear(message)
            if heard.count((2, SECRET)) == 1:
                raise ValueError("not now")

        await (await (await mesh.node("b")).register_agent(2, handler=fail_once)).join_group("alarms.fire")
        await receipt.handled(PATIENCE_S)
        assert heard[-2:] == [(2, SECRET)] * 2
        assert "not now" in caplog.text
        assert SECRET[:10].decode() not in caplog.text


@in_loop
async def test_readers_are_names_and_a_command_shows_no_value_that_is_sealed_for_others(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, _ = await mesh.pair()
        for readers in (5, "b", [7]):
            with pytest.raises(UsageError, match="readers must be a list of node names"):
                await a.state.put("code", SECRET, readers=readers)
            with pytest.raises(UsageError, match="readers must be a list of node names"):
                a.seal(SECRET, readers)
        await a.state.put("code", SECRET, readers=["b"])
        with pytest.raises(Refused, match="sealed by a for b, not for a"):
            await anext(state_get(commands.CommandContext(a, PATIENCE_S, print), "code", False))


# -- groups ------------------------------------------------------------------------------------------------------------


@in_loop
async def test_a_sealed_message_to_a_group_is_read_by_its_members_and_not_after_they_have_left(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp, relay = await mesh.node("desk"), await mesh.node("lamp"), await mesh.node("relay")
        agent, neighbour = await desk.register_agent(1), await desk.register_agent(4)
        by_name, by_pattern = await lamp.register_agent(2), await relay.register_agent(3)
        await neighbour.join_group("news.today")
        await by_name.join_group("news.today")
        await by_pattern.join_group("news.>")
        receipt = await agent.publish("news.today", SECRET, sealed=True)
        await receipt.delivered(PATIENCE_S)
        for reader in (neighbour, by_name, by_pattern):
            async with asyncio.timeout(PATIENCE_S):
                message = await anext(reader)
            assert (message.payload, message.group, message.from_agent) == (SECRET, "news.today", 1)
            assert (message.message_id, message.message_type) == (receipt.message_id, zmesh.MessageType.BROADCAST)

        await by_pattern.leave_group("news.>")
        readers = node_of(desk).agent_manager.groups.publisher.topic("news.today").readers()
        assert set(readers) == {"desk", "lamp"}
        await agent.publish("news.today", b"without relay", sealed=True)
        async with asyncio.timeout(PATIENCE_S):
            assert (await anext(by_name)).payload == b"without relay"


@in_loop
async def test_who_joins_later_gets_no_retained_message_that_was_sealed_before(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk, lamp = await mesh.node("desk"), await mesh.node("lamp")
        desk.retain("news", zmesh.Retention(last=10))
        agent, early, late = await desk.register_agent(1), await lamp.register_agent(2), await desk.register_agent(3)
        await agent.publish("news", b"sealed before", sealed=True)
        await early.join_group("news")
        await agent.publish("news", SECRET, sealed=True)
        await agent.publish("news", OPEN)
        async with asyncio.timeout(PATIENCE_S):
            assert [(await anext(early)).payload for _ in range(2)] == [SECRET, OPEN]
            other = await lamp.register_agent(5)
            await other.join_group("news", last=10)
            assert [(await anext(other)).payload for _ in range(2)] == [SECRET, OPEN]
            await late.join_group("news", last=10)
            assert [(await anext(late)).payload for _ in range(3)] == [b"sealed before", SECRET, OPEN]
        assert lamp.statistics().lost_refused == 1


@in_loop
async def test_what_a_group_cannot_seal_is_said(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk = await mesh.node("desk")
        agent, worker = await desk.register_agent(1), await desk.register_agent(2)
        with pytest.raises(UsageError, match="key= cannot be combined with"):
            await agent.publish("news", SECRET, key="door", sealed=True)
        await worker.join_group("jobs", queue="workers")
        with pytest.raises(UsageError, match=r"cannot seal .* messages to group .* it has queue groups"):
            await agent.publish("jobs", SECRET, sealed=True)


@in_loop
async def test_what_programs_seal_themselves_is_theirs_to_open(home: Path) -> None:
    async with Mesh(home) as mesh:
        desk = await mesh.node("desk")
        sealed = desk.seal(SECRET, ["desk"])
        await desk.state.put("door", sealed)
        found = await desk.state.get("door")
        assert found is not None
        assert found.data == sealed
        assert desk.unseal(found.data).data == SECRET
