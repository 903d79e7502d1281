"""Each message that is not delivered or not handled is in the loss log, with its cause, on the node that lost it."""

from __future__ import annotations

import ast
import asyncio
import subprocess
import sys
from pathlib import Path

import zmesh
from tests.support.real_meshes import PATIENCE_S, Mesh, agents, always_batch, give_up_peer, in_loop, link_of, until
from zmesh import LossCause
from zmesh.base.limits import ATTACHMENT_BYTES, LAST_CHUNK_BYTES
from zmesh.messaging.outbox import Route
from zmesh.messaging.protocol.control_codec import AskOutcome
from zmesh.messaging.protocol.frames import Kind

ROOT = Path(__file__).parents[3]


def causes(node: zmesh.AgentNetwork) -> list[LossCause]:
    return [loss.cause for loss in node.losses()]


@in_loop
async def test_an_unknown_agent_a_failing_handler_and_a_closed_agent_are_told_apart(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)

        def fail(message: zmesh.AgentMessage) -> None:
            raise ValueError("no")

        seven, _ = await agents(a, b, b_handler=fail)
        failed = await seven.send(9, b"x")
        await until(lambda: causes(b) == [LossCause.HANDLER_ERROR], "the failure is in the loss log")
        (loss,) = b.losses()
        assert (loss.message_id, loss.detail) == (failed.message_id, "ValueError: no")
        assert (loss.from_node, loss.from_agent, loss.to_node, loss.to_agent, loss.count) == ("a", 7, "b", 9, 1)
        eleven = await b.register_agent(11)
        await a.registry.wait_for_agent(11, PATIENCE_S)
        receipts = [await seven.send(11, b"%d" % number) for number in range(3)]
        await receipts[-1].delivered(PATIENCE_S)
        await eleven.close()
        await until(lambda: causes(b)[1:] == [LossCause.AGENT_CLOSED], "what waited is in the loss log")
        assert (b.losses()[1].message_id, b.losses()[1].count) == (receipts[0].message_id, 3)
        link = link_of(a, "b")
        link.append(Route(link, Kind.MESSAGE, 11, 7, 1, 1, 0), b"for nobody")
        await until(lambda: causes(b)[2:] == [LossCause.UNKNOWN_AGENT], "what came for nobody is in the loss log")
        assert (b.statistics().lost_handler_error, b.statistics().lost_agent_closed) == (1, 3)
        assert b.statistics().lost_unknown_agent == 1


@in_loop
async def test_what_expires_in_a_mailbox_is_in_the_loss_log(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        seven, nine = await agents(a, b)
        receipt = await seven.send(9, b"x", ttl_ms=1)
        await receipt.delivered(PATIENCE_S)
        await asyncio.sleep(0.01)
        await seven.send(9, b"y")
        assert (await anext(nine)).payload == b"y"
        (loss,) = b.losses()
        assert (loss.cause, loss.message_id, loss.to_agent) == (LossCause.EXPIRED, receipt.message_id, 9)


@in_loop
async def test_what_a_node_that_is_gone_did_not_acknowledge_is_in_the_loss_log_of_its_sender(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair()
        always_batch(a)
        seven, _ = await agents(a, b)
        await (await seven.send(9, b"x")).delivered(PATIENCE_S)
        receipt = await seven.send(9, b"y")  # it has not left yet: this is one tick of the loop
        give_up_peer(a, "b")
        (loss,) = a.losses()
        assert (loss.cause, loss.message_id, loss.to_node) == (LossCause.PEER_LOST, receipt.message_id, "b")
        assert loss.detail == "as if node b had gone"


@in_loop
async def test_what_nodes_say_for_their_own_purposes_is_no_loss(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(unix_sockets=True)  # no congestion window
        always_batch(a)
        seven, _ = await agents(a, b)
        await (await seven.send(9, b"x")).delivered(PATIENCE_S)
        link = link_of(a, "b")
        link.send_control(AskOutcome(1))
        receipts = [await seven.send(9, payload) for payload in (b"1", b"2")]
        link.send_control(AskOutcome(2))
        large = await seven.send(9, bytes(ATTACHMENT_BYTES + LAST_CHUNK_BYTES + 1))
        assert link.unacknowledged >= 7, "three messages, one of them in three chunks, and two notes"
        give_up_peer(a, "b")
        assert [(loss.count, loss.message_id, loss.from_agent, loss.to_agent) for loss in a.losses()] == [
            (2, receipts[0].message_id, 7, 9),
            (1, large.message_id, 7, 9),
        ]
        assert a.statistics().lost_peer_lost == 3


@in_loop
async def test_last_chunk_takes_a_small_rest_and_still_names_its_message(home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(unix_sockets=True)  # no congestion window
        always_batch(a)
        seven, nine = await agents(a, b)
        link = link_of(a, "b")
        for size, chunks in (
            (LAST_CHUNK_BYTES, 1),
            (LAST_CHUNK_BYTES + 1, 2),
            (ATTACHMENT_BYTES + LAST_CHUNK_BYTES, 2),
        ):
            payload, before = (bytes(range(251)) * (size // 251 + 1))[:size], link.next_record
            await seven.send(9, payload)
            assert link.next_record - before == chunks
            assert (await anext(nine)).payload == payload
        await (await seven.send(9, b"x")).delivered(PATIENCE_S)
        lost = await seven.send(9, bytes(LAST_CHUNK_BYTES))
        give_up_peer(a, "b")
        assert [loss.message_id for loss in a.losses()] == [lost.message_id]


def test_every_cause_has_a_counter_and_nobody_counts_beside_the_loss_log() -> None:
    assert {f"lost_{cause}" for cause in LossCause} == {
        name for name in zmesh.Statistics.__struct_fields__ if name.startswith("lost_")
    }
    counted = [
        f"{path}: {ast.unparse(node)}"
        for path in sorted((ROOT / "zmesh").rglob("*.py"))
        if ".lost_" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.AugAssign) and ".lost_" in ast.unparse(node.target)
    ]
    assert counted == []


SCRIPT_WITHOUT_LOGGING = """
import asyncio, pathlib, sys, zmesh
from tests.support.real_meshes import config

async def main():
    async with zmesh.AgentNetwork(config(pathlib.Path(sys.argv[1]), "a")) as network:
        for agent_id in (2, 3):
            reader = await network.register_agent(agent_id)
            await (await network.send_message(zmesh.AgentMessage(1, agent_id, b"task"))).delivered()
            await reader.close()

asyncio.run(main())
"""


def test_a_script_without_logging_shows_its_losses(home: Path) -> None:
    command = [sys.executable, "-c", SCRIPT_WITHOUT_LOGGING, str(home)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=True)
    assert "lost 1 message(s) for agent 2 (agent_closed)" in done.stderr
    assert "lost 1 more message(s), most recently for agent 3 (agent_closed)" in done.stderr
