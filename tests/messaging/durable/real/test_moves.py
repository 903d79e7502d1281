"""An inbox follows its agent with real keys and files: sealed, encrypted, and under an access policy."""

import asyncio
import shutil

import pytest

from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh import Capability
from zmesh.security.keystore import Keystore
from zmesh.testing import inspect_node

POLICY = """
[packers]
nodes = ["{machine}"]
may.offer = ["pack"]
may.administer = true

[shop]
nodes = ["shop"]
may.ask = ["pack"]
"""


async def get_stuck(message):
    await asyncio.Event().wait()


@in_loop
async def test_messages_of_a_node_with_a_fixed_number_as_its_name_arrive_in_order_while_it_is_stopped(home):
    got = []
    async with Mesh(home) as mesh:
        display = await mesh.node(None)
        for price in range(2):
            script = await mesh.node(f"{display.node_id}/90")
            await script.send(2, b"%d" % price, durable=True)
            await script.leave_network()
        await display.register_agent(2, handler=lambda message: got.append(int(message.payload)))
        await until(lambda: len(got) == 2, "both are handled")
    assert got == [0, 1]


@pytest.mark.parametrize("is_encrypted", [False, True])
@in_loop
async def test_sealed_messages_follow_their_agent_under_a_policy(home, is_encrypted):
    if is_encrypted:
        async with Mesh(home) as mesh:
            await mesh.node(None)
        Keystore(home, "default").encrypt()
    got = []
    async with Mesh(home) as mesh:
        first = await mesh.node(None)
        second = await mesh.node(None)
        shop = await mesh.node("shop")
        await first.apply_policy(POLICY.format(machine=first.node_id).encode(), timeout_s=PATIENCE_S)
        await second.register_agent(2, ["pack"], get_stuck)
        sender = await shop.register_agent(1)
        await shop.registry.wait_for_agent(2)
        for payload in (b"0", b"1"):
            await (await sender.send(2, payload, durable=True, sealed=True)).delivered()
        await second.leave_network()
        await sender.send(2, b"2", durable=True, sealed=True)
        await first.register_agent(2, ["pack"], lambda message: got.append((message.sender_node, message.payload)))
        await until(lambda: len(got) == 3, "all are handled")
    assert got == [("shop", b"0"), ("shop", b"1"), ("shop", b"2")]


@in_loop
async def test_sealed_message_for_a_capability_waits_for_an_agent_that_has_it(home):
    got = []
    async with Mesh(home) as mesh:
        first = await mesh.node(None)
        second = await mesh.node(None)
        shop = await mesh.node("shop")
        await second.register_agent(2, ["pack"], get_stuck)
        sender = await shop.register_agent(1)
        await shop.registry.wait_for_agent(2)
        await (await sender.send(Capability("pack"), b"order", durable=True, sealed=True)).delivered()
        await second.leave_network()
        successor = await first.register_agent(2, ["display"], lambda message: got.append(message.payload))
        await sender.send(2, b"text", durable=True)
        await until(lambda: got, "the message to the id is handled")
        assert got == [b"text"]
        successor.capabilities = ["pack"]
        await until(lambda: len(got) == 2, "the sealed message is handled")
    assert got == [b"text", b"order"]


@in_loop
async def test_message_that_is_sealed_for_a_deleted_sibling_becomes_a_dead_letter(home):
    async with Mesh(home) as mesh:
        first = await mesh.node(None, durable_attempts=1)
        second = await mesh.node(None)
        await second.register_agent(2, handler=get_stuck)
        sender = await first.register_agent(1)
        await first.registry.wait_for_agent(2)
        directory = node_of(second).home.directory
        await second.leave_network()
        shutil.rmtree(directory)
        await sender.send(2, b"secret", durable=True, sealed=True)
        await first.register_agent(2, handler=get_stuck)
        await until(lambda: inspect_node(first).incidents_of("dead_letter"), "it has failed")
        (letter,) = await first.dead_letters()
        assert "whose keys cannot be read" in letter.error
