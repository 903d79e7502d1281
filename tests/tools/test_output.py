"""What the programs print, for people and as JSON, and the exit code with which they end."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from tests.tools.programs import run_here
from zmesh import (
    AddressInUse,
    AgentMessage,
    AgentNode,
    ConfigurationError,
    Incident,
    InternalError,
    InvitationError,
    KeystoreError,
    MeshStatus,
    MessageType,
    MissingNode,
    NetworkError,
    NetworkInfo,
    NodeInfo,
    NodeStatus,
    PeerLost,
    Refused,
    RegistryEvent,
    RegistryEventKind,
    RequestTimeout,
    RouteInfo,
    UnknownAgent,
    UsageError,
    __version__,
)
from zmesh.base.agent_names import AgentNames
from zmesh.base.model import ECHO, clean, derived_agent_id, payload_fields
from zmesh.tools.commands.members import agent_row, node_row
from zmesh.tools.framework.console import ExitCode, Report, exit_code_of, run_program
from zmesh.tools.framework.output import (
    SHOWN_CHARACTERS,
    RegistryReports,
    banner,
    incident_report,
    mesh_report,
    message_report,
    payload_text,
    table,
)


def node(*, address: str = "10.0.0.6", is_self: bool = False, status: NodeStatus = NodeStatus.ACTIVE) -> NodeInfo:
    return NodeInfo(
        node_id="lab2",
        status=status,
        address=address,
        port=7650,
        incarnation=1,
        last_heartbeat=2,
        agents=(7, 9),
        is_self=is_self,
    )


def row_of(node):
    return node_row(node, AgentNames())


def test_members_names_the_built_in_agent() -> None:
    listed = msgspec.structs.replace(node(), agents=(7, derived_agent_id(node().node_id, ECHO)))
    assert row_of(listed)[-1] == "7, built-in echo"


def test_an_agent_that_is_busy_or_fails_shows_it() -> None:
    agent = AgentNode(node_id="lab2", agent_id=7, capabilities=["sum"], last_heartbeat=2)
    assert agent_row(agent, RouteInfo(7, "lab2", 1, 0, 3, "closed")) == ["7", "sum", "lab2", "active"]
    assert agent_row(agent, RouteInfo(7, "lab2", 1, 12, 0, "half-open"))[3] == "active, load 12, breaker half-open"


def event(kind: RegistryEventKind, *, agent: AgentNode | None = None, reason: str = "") -> RegistryEvent:
    return RegistryEvent(kind=kind, node=node(), agent=agent, reason=reason)


def registry_report(event: RegistryEvent) -> Report | None:
    """Of the first event that is reported."""
    return RegistryReports().report(event)


def lines_of(*events: RegistryEvent) -> list[str]:
    """What a person reads of them, one after the other."""
    reports = RegistryReports()
    return [line for event in events for report in [reports.report(event)] if report for line in report.lines]


AGENT = AgentNode(node_id="lab2", agent_id=9, capabilities=["echo", "sum"], last_heartbeat=2)


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        (RegistryEventKind.NODE_JOINED, "+ node lab2 joined, at tcp://10.0.0.6:7650"),
        (RegistryEventKind.NODE_SUSPECTED, "? node lab2 is not responding"),
        (RegistryEventKind.NODE_RECOVERED, "+ node lab2 is back"),
        (RegistryEventKind.NODE_DIED, "- node lab2 is dead"),
        (RegistryEventKind.NODE_LEFT, "- node lab2 left"),
        (RegistryEventKind.NODE_RESTARTED, "+ node lab2 restarted, at tcp://10.0.0.6:7650"),
    ],
)
def test_a_nodes_change_is_one_line(kind: RegistryEventKind, line: str) -> None:
    report = registry_report(event(kind))
    assert report is not None
    assert list(report.lines) == [line]
    assert report.event == kind.name.lower()


def changed(**states: object) -> RegistryEvent:
    return RegistryEvent(kind=RegistryEventKind.NODE_CHANGED, node=node(**states))


def test_a_changed_record_is_a_line_where_people_can_see_what_has_changed() -> None:
    report = registry_report(event(RegistryEventKind.NODE_CHANGED))
    assert report is not None
    assert (report.event, list(report.lines)) == ("node_changed", [])
    joined = event(RegistryEventKind.NODE_JOINED)
    assert lines_of(joined, changed(), changed(address="10.0.0.7"))[1:] == ["+ node lab2 is at tcp://10.0.0.7:7650 now"]


def test_maintenance_is_said_when_it_begins_and_ends_and_of_whoever_is_met_in_it() -> None:
    out = changed(status=NodeStatus.MAINTENANCE)
    told = lines_of(event(RegistryEventKind.NODE_JOINED), out, out, changed())
    assert told[1:] == ["? node lab2 is in maintenance", "+ node lab2 is out of maintenance"]
    met = RegistryEvent(kind=RegistryEventKind.NODE_JOINED, node=node(status=NodeStatus.MAINTENANCE))
    assert lines_of(met) == ["+ node lab2 joined, at tcp://10.0.0.6:7650, in maintenance"]


def test_every_kind_of_registry_event_has_its_report() -> None:
    agent_kinds = {kind for kind in RegistryEventKind if kind.name.startswith("AGENT_")}
    for_programs = {RegistryEventKind.NODE_CHANGED, RegistryEventKind.NODE_FORGOTTEN}
    for kind in RegistryEventKind:
        report = registry_report(event(kind, agent=AGENT if kind in agent_kinds else None))
        assert report is not None
        assert bool(report.lines) == (kind not in for_programs)
        json.dumps(report.fields)


def test_an_agents_change_names_what_it_can_do() -> None:
    added = registry_report(event(RegistryEventKind.AGENT_ADDED, agent=AGENT))
    removed = registry_report(event(RegistryEventKind.AGENT_REMOVED, agent=AGENT, reason="silent for 3 s"))
    assert added is not None
    assert removed is not None
    assert list(added.lines) == ["+ agent 9 (echo, sum) on lab2 was added"]
    assert list(removed.lines) == ["- agent 9 (echo, sum) on lab2 was removed: silent for 3 s"]
    assert removed.fields["reason"] == "silent for 3 s"


@pytest.mark.parametrize(
    ("kind", "healthy", "line"),
    [
        (RegistryEventKind.AGENT_CHANGED, False, "? agent 9 (echo) on lab2 is unhealthy"),
        (RegistryEventKind.AGENT_CHANGED, True, "+ agent 9 (echo) on lab2 is healthy"),
        (RegistryEventKind.AGENT_ADDED, False, "? agent 9 (echo) on lab2 was added, and is unhealthy"),
    ],
)
def test_an_agents_health_is_said(kind: RegistryEventKind, healthy: bool, line: str) -> None:
    agent = AgentNode(node_id="lab2", agent_id=9, capabilities=["echo"], healthy=healthy)
    report = registry_report(event(kind, agent=agent))
    assert report is not None
    assert list(report.lines) == [line]


def test_a_description_that_changes_is_no_change_of_an_agents_health() -> None:
    before, unwell = AgentNode(node_id="lab2", agent_id=9), AgentNode(node_id="lab2", agent_id=9, healthy=False)
    added = event(RegistryEventKind.AGENT_ADDED, agent=before)
    later = [event(RegistryEventKind.AGENT_CHANGED, agent=agent) for agent in (before, unwell, before)]
    assert lines_of(added, *later)[1:] == [
        "+ agent 9 on lab2 has changed",
        "? agent 9 on lab2 is unhealthy",
        "+ agent 9 on lab2 is healthy",
    ]


def test_the_nodes_own_events_are_left_to_its_banner() -> None:
    own = RegistryEvent(kind=RegistryEventKind.NODE_JOINED, node=node(is_self=True), agent=None, reason="")
    assert registry_report(own) is None


def relayed(*relays: str, relay: str = "", **states: object) -> RegistryEvent:
    info = msgspec.structs.replace(node(**states), relays=relays, relay=relay)
    return RegistryEvent(kind=RegistryEventKind.NODE_CHANGED, node=info)


def test_a_relayed_node_is_shown_with_its_relay_instead_of_its_address() -> None:
    joined = msgspec.structs.replace(relayed("hub", relay="hub"), kind=RegistryEventKind.NODE_JOINED)
    moved = relayed("hub", relay="hub", address="192.168.1.9")
    assert lines_of(joined, moved, relayed("nas", relay="nas"), relayed("nas")) == [
        "+ node lab2 joined, through hub",
        "+ node lab2 is reached through nas now",
        "+ node lab2 is at tcp://10.0.0.6:7650 now",
    ]
    assert row_of(joined.node)[2] == "through hub"
    assert row_of(relayed("hub", "nas").node)[2] == "tcp://10.0.0.6:7650; relayed by hub or nas"


def test_a_node_says_once_that_it_is_relayed_and_once_that_this_has_ended() -> None:
    reports, steps = RegistryReports(), [(), ("hub",), ("hub", "nas"), (), ()]
    told = filter(None, (reports.report(relayed(*relays, is_self=True)) for relays in steps))
    assert [(report.event, report.fields["relays"]) for report in told] == [("relays", ["hub"]), ("relays", [])]


def test_an_ipv6_address_is_bracketed() -> None:
    assert row_of(node(address="fd00::2"))[2] == "tcp://[fd00::2]:7650"


def test_rows_say_who_and_where() -> None:
    assert row_of(node()) == ["lab2", "active", "tcp://10.0.0.6:7650", "-", "7, 9"]
    assert row_of(node(is_self=True))[2] == "this node"
    assert row_of(msgspec.structs.replace(node(), connection="unix"))[2] == "tcp://10.0.0.6:7650, by Unix socket"
    assert row_of(msgspec.structs.replace(node(), connection="tcp"))[2] == "tcp://10.0.0.6:7650, by ZeroMQ"
    assert row_of(msgspec.structs.replace(node(), connection="tls"))[2] == "tcp://10.0.0.6:7650, by TLS"
    assert agent_row(AGENT) == ["9", "echo, sum", "lab2", "active"]
    assert agent_row(AgentNode(node_id="a", agent_id=1, last_heartbeat=1)) == ["1", "-", "a", "active"]


def test_a_row_says_where_somebody_is_active_by_hearsay() -> None:
    unheard = msgspec.structs.replace(node(), last_heartbeat=0)
    assert row_of(unheard)[1] == "active, no contact yet"
    assert row_of(msgspec.structs.replace(unheard, status=NodeStatus.INACTIVE))[1] == "inactive"
    gone = msgspec.structs.replace(node(), status=NodeStatus.DISCONNECTED)
    assert row_of(gone)[1] == "disconnected"
    assert row_of(msgspec.structs.replace(gone, has_left=True))[1] == "left"
    assert agent_row(AgentNode(node_id="a", agent_id=1))[3] == "active, no contact yet"


def test_a_partition_is_reported_when_it_begins_and_ends_and_whether_strong_keys_can_be_used() -> None:
    missing = tuple(MissingNode(node_id=f"n{number}", since_ms=1) for number in range(7))
    whole, cut, back = MeshStatus(), MeshStatus(missing=missing, has_majority=False), MeshStatus(has_majority=True)
    first, second = mesh_report(whole, cut), mesh_report(cut, back)
    assert first.lines[0].startswith("! network partition: cannot reach n0, n1, n2, n3, n4 and 2 more since ")
    assert first.lines[1].startswith("! jobs, strong keys and locks are unavailable")
    assert second.lines == ["+ all nodes are reachable again", "+ jobs, strong keys and locks are available again"]
    assert (first.fields["is_whole"], second.fields["is_whole"]) == (False, True)


def test_a_table_aligns_its_columns() -> None:
    assert table([["a", "b", ""], ["long", "c", "d"]]) == ["a     b", "long  c  d"]
    assert table([]) == []


@pytest.mark.parametrize(
    ("message", "start"),
    [
        (AgentMessage(from_agent=1, to_agent=2, payload=b"hi"), "message from agent 1 on this node: hi"),
        (AgentMessage(from_agent=1, to_agent=2, message_type=MessageType.QUERY), "request from agent 1 on this node: "),
        (AgentMessage(from_agent=1, payload=b"hi", message_type=MessageType.BROADCAST), "broadcast from agent 1 on"),
    ],
)
def test_a_message_says_what_it_is(message: AgentMessage, start: str) -> None:
    report = message_report(message, AgentNames())
    assert report.lines[0].startswith(start)
    assert json.loads(json.dumps(report.fields))["from_agent"] == 1


def test_a_payload_cannot_move_the_cursor() -> None:
    hostile = "ok\x1b[2J\r\nzmesh> \u202efake"
    assert clean(hostile) == r"ok\x1b[2J\r\nzmesh> \u202efake"
    assert payload_text(hostile.encode()) == clean(hostile)
    assert payload_text(b"\xff\x00") == r"\xff\x00"


def test_a_long_payload_is_cut_and_says_so() -> None:
    assert payload_text(b"x" * 100_000) == "x" * SHOWN_CHARACTERS + "... (100,000 bytes)"
    assert payload_text(b"x" * SHOWN_CHARACTERS) == "x" * SHOWN_CHARACTERS


def test_a_payload_in_json_is_text_or_base64() -> None:
    assert payload_fields("grüße".encode()) == {"payload": "grüße", "encoding": "utf-8"}
    assert payload_fields(b"\xff\x00") == {"payload": "/wA=", "encoding": "base64"}


def test_an_incident_is_one_line() -> None:
    incident = Incident(kind="refused_certificate", reason="of another mesh", source="10.0.0.9", count=1)
    assert list(incident_report(incident).lines) == ["! 10.0.0.9: of another mesh [refused_certificate]"]


INFO = NetworkInfo(
    node_id="desk",
    mesh="lab",
    mesh_id="0a1b",
    fingerprint="3F2A-91BC",
    incarnation=1,
    addresses=("tcp://10.0.0.5:7650", "tcp://[fd00::5]:7650"),
    discovery={"mdns": "announcing", "bootstrap": "no addresses"},
    has_authority=True,
    is_client=False,
)


def test_the_banner_gives_the_command_for_the_next_machine() -> None:
    lines = [line.strip() for line in banner(INFO, [], "zmesh1.abc").lines]
    assert "node          desk  (key 3F2A-91BC)" in lines
    assert "mesh          lab  (id 0a1b, created on this machine)" in lines
    assert "tcp://[fd00::5]:7650" in lines
    assert "discovery     mdns: announcing" in lines
    assert "next machine  zmesh-node --join zmesh1.abc" in lines
    assert "policy        none: every node may do everything (set one with 'zmesh policy')" in lines


@pytest.mark.parametrize(("transport", "text"), [("zeromq", "ZeroMQ with CURVE"), ("tls", "TLS 1.3")])
def test_the_banner_names_the_transport(transport, text):
    report = banner(INFO, [], None, uses_tls=transport == "tls")
    assert report.fields["transport"] == transport
    assert any(f"transport     {text}" in line for line in report.lines)


def test_without_authority_the_banner_says_where_to_get_an_invitation() -> None:
    report = banner(INFO, [], None)
    assert "'zmesh invite' on a machine with the CA key" in report.lines[-1]
    assert report.fields["join"] is None


# -- how a program ends ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigurationError, 2),
        (AddressInUse, 2),
        (KeystoreError, 2),
        (InvitationError, 3),
        (Refused, 3),
        (UnknownAgent, 4),
        (RequestTimeout, 1),
        (PeerLost, 1),
        (UsageError, 2),
        (InternalError, 1),
    ],
)
def test_each_error_has_its_code(error: type[NetworkError], code: int, capsys: pytest.CaptureFixture[str]) -> None:
    def fail() -> int:
        raise error("the reason")

    assert exit_code_of(error("x")) == code
    assert run_program("zmesh", fail) == code
    assert capsys.readouterr() == ("", "zmesh: the reason\n")


def test_the_bodys_own_code_is_returned() -> None:
    assert run_program("zmesh", lambda: 7) == 7


def test_an_interrupt_is_130() -> None:
    def interrupt() -> int:
        raise KeyboardInterrupt

    assert run_program("zmesh", interrupt) == ExitCode.INTERRUPTED == 130


def test_a_bug_passes_with_its_traceback() -> None:
    with pytest.raises(ZeroDivisionError):
        run_program("zmesh", lambda: 1 // 0)


@pytest.mark.parametrize("program", ["zmesh-node", "zmesh"])
def test_help_and_version_are_code_0_and_wrong_usage_code_2(program: str, tmp_path: Path) -> None:
    helped, version, wrong = (run_here(program, flag, home=tmp_path) for flag in ("--help", "--version", "--wrong"))
    assert (version.returncode, version.stdout.decode()) == (0, f"zmesh-agents {__version__}\n")
    assert (helped.returncode, helped.stderr) == (0, b"")
    assert b"exit codes: 0 " in helped.stdout
    assert (wrong.returncode, wrong.stdout, wrong.stderr.count(b"\n")) == (2, b"", 1)
