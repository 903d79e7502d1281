"""Both ids of a durable message where real files, keys and commands are needed."""

import asyncio
import json

import zmesh
from tests.support.real_meshes import Mesh, in_loop, until
from tests.tools.programs import config_of, run_here


@in_loop
async def test_sealed_message_has_its_receipts_ids_in_each_attempt(tmp_path):
    seen = []

    def reject(message):
        seen.append((message.message_id, message.durable_id, message.attempt))
        raise OSError("busy") if message.attempt == 1 else zmesh.InvalidArguments("unreadable")

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        sender = await network.register_agent(1)
        await network.register_agent(2, handler=reject)
        receipt = await sender.send(2, b"secret", durable=True, sealed=True)
        await until(network.losses, "the message is a dead letter")
        (letter,) = await network.dead_letters()
    assert seen == [(receipt.durable_id, receipt.durable_id, attempt) for attempt in (1, 2)]
    assert (letter.message_id, letter.durable_id) == (receipt.message_id, receipt.durable_id)


def test_commands_show_and_find_a_stopped_nodes_messages_by_either_id(tmp_path):
    hostile = "doc\x1b[2J"

    def reject(_message):
        raise zmesh.InvalidArguments("unreadable")

    async def fill():
        async with zmesh.AgentNetwork(config) as network:
            await network.register_agent(2, handler=reject)
            messages = zmesh.AgentMessage(1, 2, message_id=hostile), zmesh.AgentMessage(1, 3, message_id="doc")
            receipts = [await network.send_message(message, durable=True) for message in messages]
            await until(network.losses, "the message is a dead letter")
            return receipts

    config = config_of(tmp_path, node_id="desk")
    rejected, waiting = asyncio.run(fill())

    def run(*arguments):
        return run_here("zmesh", *arguments, "--node", "desk", home=tmp_path).stdout.decode()

    letter = json.loads(run("dead-letters", "list", "--json"))
    assert (letter["message_id"], letter["durable_id"]) == (hostile, rejected.durable_id)
    table = run("dead-letters", "list")
    assert "doc" in table
    assert "\x1b" not in table
    for receipt, state in ((rejected, "failed"), (waiting, "queued")):
        for each in (receipt.message_id, receipt.durable_id):
            assert json.loads(run("why", each, "--json"))["state"] == state
