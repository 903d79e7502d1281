"""``zmesh audit``, and the entries that the commands of ``zmesh`` leave."""

from __future__ import annotations

import json
import re
import select
import signal
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

import zmesh
from tests.security.makers import put_open_policy
from tests.support.real_meshes import PATIENCE_S, config, in_loop
from tests.tools.programs import command, environment, run_here
from zmesh import UsageError
from zmesh.base.model import now_ms
from zmesh.security import AuditEntry, AuditEvent
from zmesh.security.keystore import Keystore
from zmesh.tools.admin.audit import NOT_AUDITED, parse_moment, record_command, syslog_line
from zmesh.tools.cli import shell_parser
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import COMMANDS, ClientSettings, seconds
from zmesh.tools.node_prompt import run_line


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """A home with a mesh, and two entries."""
    assert run_here("zmesh", "init", "--mesh", "lab", home=tmp_path).returncode == 0
    Keystore(tmp_path, "lab").audit().append(
        [
            entry("laptop", event=AuditEvent.INVITATION_USED, rule="invitation 12ab", outcome="allowed"),
            entry("b", event=AuditEvent.REQUEST_REFUSED, target="ask doors", outcome="refused", count=12),
        ]
    )
    return tmp_path


def entry(who: str, **fields: object) -> AuditEntry:
    return AuditEntry(at_ms=now_ms(), who=who, node="hub", **fields)


def lines(home: Path, *words: str) -> list[str]:
    done = run_here("zmesh", "audit", *words, home=home)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode().splitlines()


def test_what_is_not_written_down_are_commands_that_there_are() -> None:
    there = {name for name, each in COMMANDS.items() if each.in_shell}
    assert there >= NOT_AUDITED
    assert {"ready", "doctor", "completion"} <= NOT_AUDITED  # probes and shells would fill the log with them
    assert {
        "revoke",
        "authority recovery",
        "policy apply",
        "state restore",
        "dead-letters purge",
    } <= there - NOT_AUDITED


@pytest.mark.parametrize("command", ["search", "export", "follow"])
def test_without_a_mesh_there_is_no_log_and_not_an_empty_one(tmp_path: Path, command: str) -> None:
    done = run_here("zmesh", "audit", command, home=tmp_path)
    assert (done.returncode, done.stdout, b"there is no mesh" in done.stderr) == (2, b"", True)


def test_a_command_leaves_its_user_and_its_outcome(home: Path) -> None:
    assert run_here("zmesh", "state", "restore", "gone.sqlite", "--node", "hub", home=home).returncode == 2
    found = lines(home, "search", "command")
    assert re.search(r"command  user \w+  init  -- done$", found[0])
    assert re.search(
        r"command  user \w+  state restore gone.sqlite hub  -- failed: there is no node 'hub' on this machine", found[1]
    )


def test_switches_and_roles_are_written_down(home: Path) -> None:
    run_here("zmesh", "state", "restore", "gone.sqlite", "--strong", home=home)
    put_open_policy(Keystore(home, "lab"))
    run_here("zmesh", "invite", "--role", "guest", "--address", "tcp://10.0.0.1:7650", home=home)
    assert "state restore gone.sqlite --strong  -- failed" in lines(home, "search", "restore")[0]
    assert "for one machine with the role guest" in lines(home, "search", "invitation.made")[0]


@pytest.mark.parametrize(
    ("typed", "logged"),
    [
        ("topics orders --delete billing", "topics orders --delete billing"),
        ("token anna --role guest --role staff", "token anna --role guest --role staff"),
        ("certificate a.example b.example", "certificate a.example b.example"),
        ("jobs cancel 12ab --function report", "jobs cancel 12ab --function report"),
        ("dead-letters purge 3 4", "dead-letters purge 3 4"),
        ("invite --withdraw 0123456789ab", "invite --withdraw 0123456789ab"),
        ("invite --withdraw zmesh1.secret", "invite --withdraw"),
        ("authority restore secret", "authority restore"),
        ("jobs answer 12ab secret", "jobs answer 12ab"),
        ("call report word=secret", "call report"),
    ],
)
def test_an_entry_names_what_the_command_changes_but_no_secret(home: Path, typed: str, logged: str) -> None:
    parsed = shell_parser().parse_args(typed.split())
    record_command(parsed.chosen.name, ClientSettings(home=home), parsed.chosen.values(parsed))
    assert lines(home, "search", "command")[-1].endswith(f"  {logged}  -- done")


@in_loop
async def test_changes_that_are_typed_at_the_prompt_are_recorded(tmp_path: Path) -> None:
    async with zmesh.AgentNetwork(config(tmp_path, "desk")) as network:
        for line in ("members", "help", "revoke laptop", "maintenance on"):
            await run_line(CommandContext(network, PATIENCE_S, lambda _: None), line)
        entries = Keystore(tmp_path, network.info().mesh).audit().entries()
        commands = [(each.target, each.outcome) for each in entries if each.event is AuditEvent.COMMAND]
    assert commands == [("revoke laptop", "failed"), ("maintenance True", "done")]


def test_a_join_string_is_not_written_down(home: Path) -> None:
    done = run_here("zmesh", "invite", "--address", "tcp://10.0.0.1:7650", home=home)
    join = done.stdout.decode().strip()
    assert join.startswith("zmesh1.")
    assert any("invite  -- done" in line for line in lines(home, "search", "command"))
    files = Keystore(home, "lab").audit().segments()
    assert join[7:40] not in "".join(path.read_text() for path in files)


def test_search_answers_why_something_was_refused(home: Path) -> None:
    (line,) = lines(home, "search", "--refused", "doors")
    assert line.endswith("request.refused  b  ask doors  -- refused (12 times)")
    assert lines(home, "search", "--since", "1h", "--until", "30m") == []
    assert lines(home, "search", "door") == []  # whole words


def test_what_several_nodes_of_a_machine_have_seen_is_one_line(home: Path) -> None:
    seen = AuditEntry(at_ms=now_ms(), who="phone", event=AuditEvent.MEMBER_JOINED, node="hub")
    Keystore(home, "lab").audit().append([seen, replace(seen, node="hub/2"), replace(seen, who="lamp")])
    assert [line.split()[-1] for line in lines(home, "search", "member.joined")] == ["phone", "lamp"]
    told = [json.loads(line) for line in lines(home, "search", "member.joined", "--json")]
    assert [each["node"] for each in told] == ["hub", "hub/2", "hub"]


def test_countersignatures_are_shown_to_those_who_ask_for_the_log(home: Path) -> None:
    Keystore(home, "lab").audit().append([entry("laptop", event=AuditEvent.COUNTERSIGNED)])
    assert not any("countersigned" in line for line in lines(home, "search", "laptop"))
    assert any("countersigned" in line for line in lines(home, "search", "laptop", "log"))
    assert any("countersigned" in line for line in lines(home, "export"))


def test_search_says_who_made_the_invitation_with_which_a_machine_came(home: Path) -> None:
    keystore = Keystore(home, "lab")
    keystore.audit().append(
        [
            entry("user root", event=AuditEvent.INVITATION_MADE, target="invitation 77"),
            entry("phone", event=AuditEvent.INVITATION_USED, rule="invitation 77"),
        ]
    )
    made, used = lines(home, "search", "phone")
    assert "invitation.made  user root" in made
    assert "invitation.used  phone" in used


def test_verify_names_the_first_bad_entry(home: Path) -> None:
    assert lines(home, "verify", "--offline")[0] == "entries 1 to 3 are intact"
    (path,) = Keystore(home, "lab").audit().segments()
    path.write_bytes(path.read_bytes().replace(b"doors", b"floor"))
    done = run_here("zmesh", "audit", "verify", home=home)
    assert done.returncode == 1
    assert done.stderr.decode() == (
        f"zmesh: entry 3, or the one before it, was modified ({path.name}). Everything before entry 3 is intact. "
        "Investigate the cause; then start a new log with 'zmesh audit accept'\n"
    )
    found = json.loads(run_here("zmesh", "audit", "verify", "--json", home=home).stdout)
    assert found["problem"]["number"] == 3


def test_export_gives_each_entry_as_json_or_for_syslog(home: Path) -> None:
    found = [json.loads(line) for line in lines(home, "export")]
    assert [each["number"] for each in found] == [1, 2, 3]
    assert found[2]["count"] == 12
    for line in lines(home, "export", "--syslog"):
        assert re.match(r"<10[89]>1 \d{4}-\d\d-\d\dT[\d:.]+Z \S+ zmesh - [a-z_.]+ \[audit@32473 .*\] ", line)


def test_whatever_a_stranger_writes_stays_in_its_field(home: Path) -> None:
    name = 'x\n{"number": 99}\x85\u2028\u200b"'
    Keystore(home, "lab").audit().append([entry(name, event=AuditEvent.CONNECTION_REFUSED)])
    assert json.loads(lines(home, "export")[-1])["who"] == name
    assert len(lines(home, "export", "--syslog")) == len(lines(home, "export")) == 4


def test_a_quotation_mark_cannot_forge_a_field_for_syslog() -> None:
    line = syslog_line(entry('x" key="forged"] ', event=AuditEvent.INCIDENT))
    assert r'who="x\" key=\"forged\"\] "' in line


def test_follow_prints_what_is_written_until_it_is_interrupted(home: Path) -> None:
    following = subprocess.Popen(
        command("zmesh", "audit", "follow", "phone"), env=environment(home), cwd=home, stdout=subprocess.PIPE
    )
    files = Keystore(home, "lab").audit()
    seen = entry("phone", event=AuditEvent.INVITATION_USED)  # by several nodes of this machine
    assert following.stdout is not None
    with following:
        while following.poll() is None:  # it may not have begun to look when the first ones are written
            files.append([seen, replace(seen, node="hub/2")])
            if _has_line(following):
                break
        assert b"invitation.used  phone" in following.stdout.readline()
        following.send_signal(signal.SIGINT)
        assert following.stdout.read() == b""
        assert following.wait(30) == 0


def _has_line(process: subprocess.Popen[bytes]) -> bool:
    return bool(select.select([process.stdout], [], [], 0.2)[0])


@pytest.mark.parametrize(
    "text", ["soon", "3x", "2026-13-01", "0001-01-01", "", "3 months", "25:00", "ago", f"{10**12}w"]
)
def test_a_time_that_is_none_is_explained(text: str) -> None:
    with pytest.raises(UsageError, match="is not a time: write 2h or 3d"):
        parse_moment(text)


def test_times_as_people_write_them() -> None:
    before = now_ms()
    assert before <= parse_moment("2h") + 7_200_000 <= now_ms()
    assert parse_moment("today") - parse_moment("yesterday") in (82_800_000, 86_400_000, 90_000_000)
    assert parse_moment("2026-05-31T14:30") - parse_moment("2026-05-31") == 52_200_000
    assert before <= parse_moment("2 days ago") + 172_800_000 <= now_ms()
    assert parse_moment("0:30") - parse_moment("today") == 1_800_000


def test_durations_of_options_may_have_units() -> None:
    meant = {"90": 90, "1e3": 1000, "2h": 7200, "1h30m": 5400, "7 days": 604_800, "250ms": 0.25}
    assert {text: seconds(text) for text in meant} == meant
    for text in ("0h", "-2h", "1.2.3h", "3 months", "inf", "h"):
        with pytest.raises(UsageError, match="or a time such as 90m"):
            seconds(text)
