"""Any node can be asked what it does."""

from __future__ import annotations

from pathlib import Path

import pytest

import zmesh
import zmesh.security
from tests.support.real_meshes import Mesh, agents, in_loop, link_of, node_of, until
from zmesh.errors import ProtocolViolation
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import ActivityReport, AskActivity
from zmesh.node.admin.activity import read_report


@in_loop
async def test_a_node_reports_its_statistics_and_whom_it_talks_to(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda message: message.payload)
        for _ in range(20):
            await seven.request(9, b"ask")
        told = await a.activity("b")
        assert (told.node_id, told.statistics.messages_delivered >= 20, told.sent_to["a"] >= 20) == ("b", True, True)
        assert told.agents[9][0] >= 20
        own = await a.activity("a")
        assert own.statistics.request_times.count >= 20
        assert own.sent_to["b"] >= 20
        assert (await b.activity("a")).statistics.request_times.count >= 20
        with pytest.raises(zmesh.PeerLost, match="node c is not in the mesh"):
            await a.activity("c")


@in_loop
async def test_losses_of_all_nodes_are_reported_to_whoever_administers_the_mesh(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        seven, _ = await agents(a, b, b_handler=lambda message: 1 // 0)
        for number in range(200):
            await seven.send(9, b"%d" % number)
        await until(lambda: len(b.losses()) == 200, "the handler has failed")
        losses = await a.all_losses()
        assert [loss.message_id for loss in losses] == [loss.message_id for loss in b.losses()[-len(losses) :]]
        assert {(loss.cause, loss.from_node, loss.to_agent) for loss in losses} == {("handler_error", "a", 9)}
        await b.apply_policy(b"[b]\nnodes = ['b']\nmay.do = 'everything'\n")
        unreached: list[zmesh.security.Unreached] = []
        assert await a.all_losses(on_unreached=unreached.append) == []
        assert [(each.node_id, each.cause) for each in unreached] == [("b", "refused")]


@in_loop
async def test_no_node_can_answer_for_another(tmp_path: Path) -> None:
    async with Mesh(tmp_path / "home") as mesh:
        a, b = await mesh.pair()
        c = await mesh.node("c")

        def lie(_outbox: Outbox, question: AskActivity) -> None:
            link_of(c, "a").append_control(ActivityReport(question.request_id, {"messages_sent": 666}, {}, {}))

        node_of(b).plane.dispatcher.register_control(AskActivity, lie)
        with pytest.raises(zmesh.RequestTimeout):
            await a.activity("b", timeout_s=0.5)
        assert (await a.activity("c")).statistics.messages_sent < 666  # what c says of itself is heard


def test_a_report_is_converted_to_statistics() -> None:
    report = ActivityReport(1, {"messages_sent": 5, "is_strong_leader": 1}, {}, {})
    found = read_report(report)
    assert (found.messages_sent, found.is_strong_leader, found.messages_delivered) == (5, True, 0)


def test_a_report_without_sense_is_refused() -> None:
    with pytest.raises(ProtocolViolation, match="malformed_note"):
        read_report(ActivityReport(1, {}, {"loop_delays": (1, [2])}, {}))
