"""Whom a node asks to dial back, and what ``zmesh doctor`` makes of the answers."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from zmesh import AuthorityMember, DialCheck, Incident, NetworkConfig, NodeInfo, NodeStatus
from zmesh.base.records import NodeRecord, RelayAddress
from zmesh.node.admin.connectivity import check_dialling
from zmesh.testing import World, direct
from zmesh.tools.commands.doctor import check_members, dial_findings, relay_findings


def record(name: str, **fields: object) -> NodeRecord:
    return NodeRecord(name, 1, 1, b"", name.partition("/")[0], ("10.0.0.1",), 7650, 7651, 7652, 7653, **fields)


def checked(own: NodeRecord, *others: NodeRecord) -> DialCheck:
    async def ask_to_dial(name: str) -> str:
        await asyncio.sleep(100 if name == "mute" else 0)
        return "nothing answers" if name == "server" else ""

    return direct(World(0), check_dialling(own, [own, *others], SimpleNamespace(ask_to_dial=ask_to_dial), 5.0))


def test_one_node_of_three_other_machines_is_asked_and_the_relay_is_among_them() -> None:
    others = [*map(record, ("laptop/2", "desk", "desk/2", "mute", "nas", "server")), record("a", client=True)]
    assert checked(record("laptop", via=(RelayAddress("server", 8, 1),)), *others) == DialCheck(
        reached_by=("desk",), failures={"server": "nothing answers"}, unanswered=("mute",)
    )


def test_doctor_calls_only_a_proven_path_ok() -> None:
    check = DialCheck(reached_by=("desk",), failures={"a": "closed", "b": "closed"}, unanswered=("c",))
    findings = dial_findings(check, SimpleNamespace(is_client=False, relays=("a",)), responding=["a"])
    assert [(each.text.split()[0], each.is_well) for each in findings] == [
        ("desk", True),
        ("a", True),
        ("b", False),
        ("c", None),
    ]
    assert findings[1].text == "a cannot connect to this node directly (closed), but reaches it through the relay of a"


def listed(name: str, status: NodeStatus = NodeStatus.ACTIVE, **fields: object) -> NodeInfo:
    return NodeInfo(
        node_id=name, status=status, address="10.0.0.1", port=7650, incarnation=1, last_heartbeat=1, **fields
    )


def test_doctor_names_this_nodes_relays_once_all_are_gone() -> None:
    laptop, gone = listed("laptop", is_self=True, relays=("server", "spare")), listed("server", NodeStatus.DISCONNECTED)
    assert relay_findings([laptop, gone, listed("spare")]) == []
    assert [each.text for each in relay_findings([laptop, gone])] == [
        "this node's relay, server or spare, is unreachable"
    ]


def test_doctor_gives_the_one_way_connection_as_the_reason_for_a_silent_member(tmp_path: Path) -> None:
    silent = [listed(name, NodeStatus.INACTIVE) for name in ("server", "desk")]
    network = SimpleNamespace(
        registry=SimpleNamespace(nodes=lambda: silent, agents=list),
        problems=lambda: [Incident(kind="not_dialled", source="server", reason="it has no way back", count=1)],
        config=NetworkConfig(home=tmp_path),
        authority=list,
        info=lambda: SimpleNamespace(mesh="default", relays=()),
    )
    server, desk = check_members(network)
    assert (server.advice, desk.advice.split()[0]) == ("it has no way back", "check")


@pytest.mark.parametrize("has_ca", [False, True])
def test_doctor_advises_to_forget_a_machine_only_while_a_ca_is_connected(tmp_path: Path, has_ca: bool) -> None:
    network = SimpleNamespace(
        registry=SimpleNamespace(nodes=lambda: [listed("desk", NodeStatus.DISCONNECTED)], agents=list),
        problems=list,
        config=NetworkConfig(home=tmp_path),
        authority=lambda: [AuthorityMember(node_id="server", is_founding=True, is_there=has_ca)],
        info=lambda: SimpleNamespace(mesh="default", relays=()),
    )
    (desk,) = check_members(network)
    assert ("zmesh forget desk" in desk.advice) == has_ca
    assert ("zmesh authority restore" in desk.advice and str(tmp_path) in desk.advice) != has_ca
