"""The waiting messages of a revoked machine, where keys, files and threads matter."""

import asyncio
import time

import pytest

import zmesh
from tests.security.real.test_revoked import certificate_at, machines, sees
from tests.support.real_meshes import PATIENCE_S, config, in_loop, node_of, until
from zmesh.base.model import now_ms
from zmesh.messaging.durable.stopped_node import StoredDeadLetters
from zmesh.security.keystore import Keystore

DOOR = 20
MINUTE_MS = 60_000


async def send(node, payloads, **options):
    """Send the payloads together, and wait until the door's node has stored them."""
    sender = await node.register_agent()
    await node.dead_letters()  # This opens the journal, so that the messages share a span.
    await node.registry.wait_for_agent(DOOR, timeout_s=PATIENCE_S)
    for receipt in await asyncio.gather(*(sender.send(DOOR, each, durable=True, **options) for each in payloads)):
        await receipt.delivered()


async def handled_by(node, count):
    """Register the door with a handler, and return its messages once it has this many."""
    handled = []
    await node.register_agent(DOOR, handler=lambda message: handled.append((message.sender_node, message.payload)))
    await until(lambda: len(handled) >= count, "the messages are handled")
    return handled


@pytest.mark.parametrize("sealed", [False, True])
@in_loop
async def test_replacement_for_a_lost_disk_is_served_and_the_old_messages_can_be_replayed(tmp_path, sealed):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["desk"].register_agent(DOOR)
        await send(mesh["lamp"], [b"old 1", b"old 2"], sealed=sealed)
        await mesh.stop("lamp")
        (tmp_path / "lamp").rename(tmp_path / "lost")
        await mesh["desk"].revoke("lamp")
        await until(lambda: mesh["desk"].statistics().refused_by_policy == 2, "the old messages are refused")
        await send(await mesh.start("lamp", join=mesh["desk"].invite(free_name="lamp")), [b"new"], sealed=sealed)
        await mesh.stop("lamp")
        await mesh.stop("desk")

        desk = await mesh.start("desk")
        assert await handled_by(desk, 1) == [("lamp", b"new")]
        assert ["lamp was revoked" in letter.error for letter in await desk.dead_letters()] == [True, True]
        await mesh.stop("desk")
        with StoredDeadLetters(tmp_path / "desk/default/nodes/desk/messages.sqlite") as stored:
            assert stored.replay([letter.letter for letter in stored.all()]) == 2
        assert await handled_by(await mesh.start("desk"), 2) == [("lamp", b"old 1"), ("lamp", b"old 2")]


@in_loop
async def test_machine_that_was_off_tells_a_replacement_from_the_revoked_machine(tmp_path):
    async with machines(tmp_path, "desk", "door", "lamp") as mesh:
        await mesh["door"].register_agent(DOOR)
        await send(mesh["lamp"], [b"old"])
        await mesh.stop("lamp")
        await mesh.stop("door")
        (tmp_path / "lamp").rename(tmp_path / "lost")
        await mesh["desk"].revoke("lamp")
        await mesh.start("lamp", join=mesh["desk"].invite(free_name="lamp"))
        # Another node of the machine meets the replacement first.
        other = zmesh.AgentNetwork(config(tmp_path / "door", "door/other", bootstrap=mesh["desk"].info().addresses))
        async with other:
            await until(lambda: sees(other, "lamp"), "the replacement is known")
        door = await mesh.start("door")
        (letter,) = await door.dead_letters()
        assert "lamp was revoked" in letter.error


@in_loop
async def test_replacement_is_served_although_the_clock_of_the_authority_is_ahead(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh.stop("lamp")
        (tmp_path / "lamp").rename(tmp_path / "lost")
        await mesh.stop("desk")
        Keystore(tmp_path / "desk", "default").administration().revoke("lamp", {}, now_ms() + MINUTE_MS)
        desk = await mesh.start("desk")
        reader = await desk.register_agent(DOOR)
        await send(await mesh.start("lamp", join=desk.invite(free_name="lamp")), [b"new"])
        assert await desk.dead_letters() == []
        assert (await anext(reader)).payload == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("is_renewed", [True, False])
@in_loop
async def test_end_of_a_delegation_refuses_only_the_machines_that_depend_on_it(tmp_path, is_renewed):
    async with machines(tmp_path, "desk", "vault") as mesh:
        vault = mesh["vault"]
        await mesh["desk"].give_authority("vault")
        await mesh.stop("desk")
        reader = await vault.register_agent(DOOR)
        await send(await mesh.start("lamp", by="vault"), [b"on"])
        by_delegate = certificate_at(vault, "lamp")
        if not is_renewed:
            await mesh.stop("lamp")
        desk = await mesh.start("desk")
        await until(lambda: sees(desk, "vault"), "the root CA is back")
        if is_renewed:
            await until(lambda: certificate_at(vault, "lamp") != by_delegate, "the root CA has certified the lamp")
        await desk.take_authority("vault")
        if is_renewed:
            assert (await asyncio.wait_for(anext(reader), PATIENCE_S)).payload == b"on"
        else:
            await until(lambda: vault.statistics().refused_by_policy, "the message is refused")
            (letter,) = await vault.dead_letters()
            assert "lamp was admitted by vault, which is no longer a delegated CA" in letter.error


@in_loop
async def test_handler_that_blocks_the_event_loop_gets_no_further_message(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh["desk"].register_agent(DOOR)
        await send(mesh["lamp"], [b"%d" % number for number in range(5)])
        await mesh.stop("lamp")
        await mesh.stop("desk")
        desk = await mesh.start("desk")
        handled = []

        def revoke_sender(message):
            handled.append(message.payload)
            if len(handled) != 2:  # The first message was attempted before the restart, and is delivered alone.
                return
            Keystore(tmp_path / "desk", "default").administration().revoke("lamp", {}, now_ms())
            # The control plane's thread finds the ruling, while the event loop stays blocked.
            while not node_of(desk).access.standing.may_exclude_anyone():
                time.sleep(0.01)

        await desk.register_agent(DOOR, handler=revoke_sender)
        await until(lambda: desk.statistics().refused_by_policy == 3, "the other messages are refused")
        assert (handled, len(await desk.dead_letters())) == ([b"0", b"1"], 3)
