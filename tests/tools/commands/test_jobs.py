"""Jobs in a shell: ``zmesh call --spawn`` and ``zmesh jobs``."""

import json

import pytest

from tests.tools.programs import node_here, run_via_node, soon
from zmesh import JobState
from zmesh.tools.commands.jobs import STATES, answer_of

TEXT, COPIES = {"type": "string"}, {"type": "object", "properties": {"copies": {"type": "integer"}}}


def test_a_job_is_started_answered_retried_and_read_from_a_shell(tmp_path):
    def shell(*words):
        done = run_via_node(*words, home=tmp_path)
        return done.stdout.decode() if done.returncode == 0 else (done.returncode, done.stderr.decode())

    def until(state):
        soon(lambda: json.loads(shell("jobs", "show", "one", "--json"))["state"] == state, f"the job is not {state}")

    with node_here(tmp_path, "--agent", "tests.gateway.support.office", "--name", "desk") as node:
        assert "    durable, on desk: Write a report" in shell("functions")
        assert [shell("call", "report", "tides\x1b[2J\nstate  done", "--id", "one") for _ in range(2)] == ["one\n"] * 2
        until("asking")
        assert shell("jobs").startswith("double: no jobs; 1 worker\nreport: 1 asking; 1 worker\n")
        shown = shell("jobs", "show", "one")
        assert ("\x1b" in shown, "\nstate  done" in shown) == (False, False)
        assert json.loads(shell("jobs", "show", "report/one", "--json"))["id"] == "one"
        assert shell("jobs", "list", "--function", "report").startswith("report: 1 asking")
        assert "name only one" in shell("jobs", "list", "double", "--function", "report")[1]
        assert shown.endswith("zmesh jobs answer one is_approved=...\n")
        assert shell("jobs", "answer", "one", "is_approved=perhaps")[0] == 2
        assert shell("jobs", "answer", "one", "true", "--early")[0] == 2
        early = ("jobs", "answer", "one", "copies=2", "--early", "--question", "later")
        assert shell(*early) == """stored the answer {"copies":2} to the question 'later'\n"""
        assert "already been answered" in shell(*early)[1]
        assert "cancelled job 'one'" in shell("jobs", "cancel", "one", "--children")
        assert shell("jobs", "result", "one")[0] == 1
        assert "only a blocked job can be unblocked" in shell("jobs", "unblock", "one")[1]
        shell("jobs", "retry", "one")
        until("asking")
        assert [job["id"] for job in node.type("jobs --state Asking")["found"] if "id" in job] == ["one"]
        shell("jobs", "answer", "one", "is_approved=yes", "copies=2")
        assert len(json.loads(shell("jobs", "result", "one"))) == 2
        assert shell("jobs", "output", "one") == '1  -  "on tides\\u001b[2J\\nstate  done"\n'
        assert json.loads(shell("jobs", "output", "one", "--json", "--after", "0"))["value"].startswith("on tides")
        assert shell("jobs", "output", "one", "--after", "1") == ""
        assert shell("jobs", "result", shell("call", "--spawn", "double", "21")) == "42\n"
        assert (shell("jobs", "show", "two")[0], shell("call", "--spawn", "plain")[0]) == (4, 2)
        shell("call", "--spawn", "double", "1", "--start-at", "tomorrow 9am")
        assert json.loads(shell("jobs", "cancel", "--all", "--state", "queued", "--json"))["functions"] == {"double": 1}
        assert "jobs cancel --all --state queued" in shell("audit", "search", "cancel")


def test_an_id_that_two_functions_have_asks_for_the_function(tmp_path):
    with node_here(tmp_path, "--agent", "tests.gateway.support.office"):
        for call in (("report", "tides"), ("double", "1")):
            assert run_via_node("call", *call, "--id", "one", home=tmp_path).returncode == 0
        assert b"with --function NAME" in run_via_node("jobs", "show", "one", home=tmp_path).stderr


@pytest.mark.parametrize(
    ("schema", "words", "answer"),
    [
        ({"type": "boolean"}, ["Yes"], True),
        (TEXT, ["007"], "007"),
        (TEXT, ["x=3,", "I", "think"], "x=3, I think"),
        (TEXT, ["@notes"], "from a file"),
        (TEXT, ["@@anna", "agrees"], "@anna agrees"),
        ({"type": "array", "items": {"type": "integer"}}, ["1", "2"], [1, 2]),
        (COPIES, ["copies=02"], {"copies": 2}),
        (COPIES, ['{"copies": 2}'], {"copies": 2}),
    ],
)
def test_an_answer_is_read_by_the_type_that_the_job_asks_for(schema, words, answer):
    assert answer_of("report", schema, words, {"notes": b"from a file"}) == answer


def test_the_commands_know_every_state():
    assert list(STATES) == list(JobState)
