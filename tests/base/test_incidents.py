"""Incidents: what a log reports, what users get, and that the list of kinds is complete and true."""

import ast
import re
import typing
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

import zmesh
from zmesh import Incident, IncidentKind
from zmesh.base.incidents import MAX_SOURCES, UNKNOWN, IncidentLog
from zmesh.base.sqlite.files import Cause

ROOT = Path(__file__).parents[2]
KINDS = {kind.value for kind in IncidentKind}


@pytest.fixture
def told():
    return []


@pytest.fixture
def log(told):
    return IncidentLog(told.append)


def test_a_kind_is_reported_once_for_each_source_and_always_counted(log, told):
    was_new = [log.report(IncidentKind.ONE_SIDED, source=source, reason="closed") for source in "aab"]
    log.report(IncidentKind.WRONG_CLOCK, source="a", reason="late")
    assert was_new == [True, False, True]
    assert told == [
        Incident(kind="one_sided", source="a", reason="closed", count=1),
        Incident(kind="one_sided", source="b", reason="closed", count=3),
        Incident(kind="wrong_clock", source="a", reason="late", count=1),
    ]
    assert log.counts() == {"one_sided": 3, "wrong_clock": 1}


def test_a_caller_that_deduplicates_by_itself_is_reported_each_time(log, told):
    for reason in ("in a week", "in a day"):
        assert log.report(IncidentKind.CERTIFICATE_EXPIRES, source="a", reason=reason, always=True)
    assert [(each.reason, each.count) for each in told] == [("in a week", 1), ("in a day", 1)]


def test_a_flood_of_one_kind_is_limited_and_hides_no_other_kind(log, told):
    for number in range(MAX_SOURCES + 5):
        log.report(IncidentKind.SILENT_CONNECTION, source=f"scanner {number}", reason="")
    assert len(told) == MAX_SOURCES
    assert log.report(IncidentKind.BLOCKED, source="app.py:7", reason="")
    assert log.counts()["silent_connection"] == MAX_SOURCES + 5


def test_a_lasting_fault_is_listed_until_it_ends_and_is_reported_again_afterwards(log, told):
    for reason in ("for 1 s", "for 2 s"):
        log.begin(IncidentKind.BLOCKED, source="a", reason=reason)
    assert [each.reason for each in log.problems()] == ["for 2 s"]
    log.end(IncidentKind.BLOCKED, source="a")
    assert log.problems() == []
    log.begin(IncidentKind.BLOCKED, source="a", reason="again")
    assert [(each.reason, each.count) for each in told] == [("for 1 s", 1), ("again", 2)]


def test_a_settled_incident_is_reported_again_for_the_nodes_of_that_machine_only(log):
    def report_all():
        kinds, sources = (IncidentKind.REVOKED, IncidentKind.ONE_SIDED), ("pi", "pi/worker", "pi2")
        return [(kind, each) for kind in kinds for each in sources if log.report(kind, source=each, reason="")]

    report_all()
    log.settle(IncidentKind.REVOKED, "pi")
    assert report_all() == [("revoked", "pi"), ("revoked", "pi/worker")]


def test_an_incident_without_a_source_is_reported_only_if_none_of_its_kind_has_one(log, told):
    log.report_nameless(IncidentKind.SILENT_CONNECTION, reason="first")
    log.report_nameless(IncidentKind.SILENT_CONNECTION, reason="second")
    log.report_nameless(IncidentKind.REFUSED_KEY, reason="nameless")
    log.report(IncidentKind.REFUSED_KEY, source="a", reason="named")
    log.flush_nameless()
    assert [(each.source, each.reason, each.count) for each in told] == [("a", "named", 2), (UNKNOWN, "first", 2)]


def test_users_get_kinds_as_plain_text(log, told):
    """A member of the enumeration would look different in a ``repr``, a pickle or YAML."""
    log.report(IncidentKind.BLOCKED, source="a", reason="")
    log.report(IncidentKind.BLOCKED, source="a", reason="", always=True)
    assert [repr(kind) for kind in (told[0].kind, told[1].kind, *log.counts())] == ["'blocked'"] * 3
    assert told[0].kind == IncidentKind.BLOCKED
    assert [kind for kind in IncidentKind if kind.value != kind.name.lower()] == []


def test_a_program_reports_kinds_of_its_own_and_they_get_the_time():
    network = zmesh.AgentNetwork()
    network.report_incident("out_of_paper", "fill the tray", "printer")
    [incident] = network.past_incidents()
    assert incident.at_ms > 0
    assert incident == Incident(
        kind="out_of_paper", reason="fill the tray", source="printer", count=1, at_ms=incident.at_ms
    )


# -- the list of kinds -------------------------------------------------------------------------------------------------


@cache
def sources():
    return {path: path.read_text(encoding="utf-8") for path in (ROOT / "zmesh").rglob("*.py")}


def violations():
    """The first argument of each ``ProtocolViolation``, except those about checkpoints, which are only logged."""
    only_logged = ("errors.py", "verify.py", "reset.py")
    texts = (text for path, text in sources().items() if path.name not in only_logged)
    return {ast.literal_eval(word) for text in texts for word in re.findall(r"ProtocolViolation\(\s*([^,)]+)", text)}


def test_every_violation_of_the_protocol_and_every_loss_of_a_journal_is_a_kind():
    assert (violations() | set(typing.get_args(Cause))) - KINDS == set()


def test_every_kind_is_reported_somewhere():
    """To be compared to, or to appear in a list of the node or its auditor, is not to be reported."""
    programs = (path.read_text(encoding="utf-8") for path in (ROOT / "tools").rglob("*.py"))
    text = "".join((*sources().values(), *programs))
    text = re.sub(r"(==|!=| is) IncidentKind\.\w+|(?m:^    IncidentKind\.\w+,$)|settle\(IncidentKind\.\w+", "", text)
    named = {name.lower() for name in re.findall(r"\bIncidentKind\.([A-Z_]+)", text)}
    assert KINDS - named - violations() - set(typing.get_args(Cause)) == set()


def test_the_manual_explains_every_kind_and_names_no_other():
    page = (ROOT / "docs/reference/incidents.md").read_text(encoding="utf-8")
    tables = page.split("| Kind | Meaning |")[1:]
    rows = [row for table in tables for row in table.partition("\n\n")[0].splitlines()]
    named = {each for row in rows for each in re.findall(r"`([\w*]+)`", row.partition(" | ")[0])}
    assert {each for each in named if not any(fnmatch(kind, each) for kind in KINDS)} == set()
    assert {kind for kind in KINDS if not any(fnmatch(kind, each) for each in named)} == set()
