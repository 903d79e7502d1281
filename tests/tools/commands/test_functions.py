"""Functions in a shell: ``zmesh-node --agent MODULE``, ``zmesh functions`` and ``zmesh call``."""

import dataclasses
import enum
import json
import sys
from datetime import date, datetime, time, timedelta
from typing import Any, Literal

import numpy as np
import pytest

import zmesh
from tests.tools.programs import node_here, run_here, run_via_node
from zmesh.functions.signatures import Signature
from zmesh.tools.framework.value_parser import arguments_of, parse_assignment
from zmesh.tools.node_agents import load_application, load_definitions

SHOP = '''
from collections.abc import Iterator
from dataclasses import dataclass
import zmesh

@dataclass
class Summary:
    text: str
    words: int

@zmesh.function
def summarize(text: str, max_words: int = 50) -> Summary:
    """Shorten a text."""
    words = text.split()[:max_words]
    return Summary(" ".join(words), len(words))

@zmesh.function
def count(to: int) -> Iterator[str]:
    yield from map(str, range(to))

@zmesh.function
async def mirror(data: bytes) -> bytes:
    return data[::-1]

@zmesh.function
async def share(among: int) -> int:
    return 10**30 // among
'''


@pytest.fixture
def forgetting_imports(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    for name in [name for name in sys.modules if name.startswith("users_")]:
        del sys.modules[name]


@pytest.mark.usefixtures("forgetting_imports")
def test_functions_of_a_module_are_listed_and_called_from_a_shell(tmp_path):
    (tmp_path / "users_shop.py").write_text(SHOP)
    (elsewhere := tmp_path / "elsewhere").mkdir()
    (elsewhere / "notes.txt").write_text("the tide\r\nis high", encoding="utf-16")

    def shell(*words, stdin=b""):
        done = run_via_node(*words, home=tmp_path, cwd=elsewhere, stdin=stdin)
        return done.stdout if done.returncode == 0 else (done.returncode, done.stderr.decode())

    with node_here(tmp_path, "--agent", "users_shop", "--name", "desk") as node:
        assert b"summarize(text: str, max_words: int = 50) -> Summary\n    on desk: Shorten a text.\n" in shell(
            "functions"
        )
        assert b"\nresult:\n  text: str\n  words: int\n" in shell("functions", "summarize")
        assert shell("call", "summarize", "text=@notes.txt", "max_words=3") == b'{"text":"the tide is","words":3}\n'
        assert json.loads(shell("call", "summarize", "--json", "007"))["result"] == {"text": "007", "words": 1}
        assert shell("call", "count", "to=3") == b"0\n1\n2\n"
        assert shell("call", "mirror", "@-", stdin=b"\x00\xff") == b"\xff\x00"
        assert shell("call", "share", "1") == b"%d\n" % 10**30
        assert node.type("call summarize text='a  b'")["results"] == [{"result": {"text": "a b", "words": 2}}]
        assert "in a shell" in node.type("call count 3")["text"]

        wrong = "zmesh: summarize: argument `max_words`: expected `int`, got `str`: 'ten'\n"
        assert shell("call", "summarize", "a", "max_words=ten") == (2, wrong)
        assert shell("call", "miror") == (
            4,
            "zmesh: no node serves the function 'miror'; did you mean 'mirror'?\n",
        )
        assert "starts with @ as @@ada" in shell("call", "summarize", "text=@ada")[1]
        assert "zmesh request echo" in shell("call", "echo")[1]
        assert shell("call", "share", "0")[1].startswith("zmesh: share raised ZeroDivisionError")


@pytest.mark.usefixtures("forgetting_imports")
def test_a_call_that_times_out_names_the_function(tmp_path):
    source = "import asyncio, zmesh\n@zmesh.function\nasync def slow() -> None:\n    await asyncio.Event().wait()\n"
    (tmp_path / "users_slow.py").write_text(source)
    with node_here(tmp_path, "--agent", "users_slow", "--name", "desk"):
        done = run_via_node("call", "slow", "--timeout", "2", home=tmp_path)
    assert done.stderr.decode().startswith("zmesh: slow on desk timed out after 2 s (")


@pytest.mark.slow
@pytest.mark.usefixtures("forgetting_imports")
def test_functions_are_served_beside_the_running_node_and_called_without_its_command_socket(tmp_path):
    (tmp_path / "users_shop.py").write_text(SHOP)
    with node_here(tmp_path), node_here(tmp_path, "--agent", "./users_shop.py"):
        assert run_here("zmesh", "call", "count", "@-", home=tmp_path, stdin=b"2\n").stdout == b"0\n1\n"


@pytest.mark.slow
@pytest.mark.usefixtures("forgetting_imports")
def test_function_with_the_name_of_the_nodes_own_agent_gets_all_calls(tmp_path, caplog):
    (tmp_path / "users_echo.py").write_text("import zmesh\n@zmesh.function\ndef echo(times: int): return 2 * times")
    with node_here(tmp_path) as first, node_here(tmp_path, "--agent", "users_echo"):
        # Until the function's record has spread, a caller may know only the built-in agents.
        first.expect(lambda event: event["event"] == "agent_added" and len(event["node"]["agents"]) == 2)
        assert [run_here("zmesh", "call", "echo", "times=2", home=tmp_path).stdout for _ in range(3)] == [b"4\n"] * 3
    assert "is not a function" not in caplog.text


# -- what a module offers ----------------------------------------------------------------------------------------------

PLANNER = """
import flask, zmesh
from flask import request
from users_shop import count, summarize

__all__ = ["count"]

@zmesh.function
def plan() -> None: ...
same = plan

def helper() -> None: ...

class Robot:
    @property
    def trap(self): raise RuntimeError
    @zmesh.function
    def stop(self) -> None: ...
    @staticmethod
    @zmesh.function
    def beep() -> None: ...
    def start(self, agent): ...

robot = Robot()
"""


@pytest.mark.usefixtures("forgetting_imports")
def test_module_offers_its_own_marked_functions_and_not_those_that_it_calls(tmp_path):
    (tmp_path / "users_shop.py").write_text(SHOP)
    (tmp_path / "users_planner.py").write_text(PLANNER)
    names = [offer.name.partition(":")[2] for offer in load_definitions("users_planner")]
    assert names == ["count", "plan", "robot.beep", "robot.stop"]
    beep, stop = load_definitions("users_planner:Robot")
    assert (beep.start is not None, beep.stop, stop.start, stop.is_function) == (True, None, None, True)


@pytest.mark.parametrize(
    ("file", "text", "spec", "said"),
    [
        ("users_a.py", "def f(text: str): ...", "users_a", "no function with @zmesh.function"),
        ("users_a.py", "def shout(m): ...", "users_a:shuot", "did you mean 'shout'"),
        ("users_a.py", "\n1 / 0", "users_a.py", r"ZeroDivisionError.*users_a.py, line 2\)"),
        ("users_a.py", "", "users_b.py", "there is no file"),
        ("queue.py", "", "queue", "another module named 'queue' shadows .*: rename"),
    ],
)
@pytest.mark.usefixtures("forgetting_imports")
def test_module_that_offers_nothing_says_why(tmp_path, file, text, spec, said):
    (tmp_path / file).write_text(text)
    with pytest.raises(zmesh.ConfigurationError, match=said):
        load_definitions(spec)


TASKS = """
import zmesh
daily = zmesh.function(durable=True, schedule="@daily")

@daily
def sweep() -> None: ...

class Store:
    @daily
    def compact(self) -> None: ...
"""
SWEEP = "add --agent users_tasks:sweep"
STORE = "add --agent users_tasks:Store"


@pytest.mark.parametrize(
    ("source", "specs", "remedies"),
    [
        ("from users_tasks import sweep", [], [SWEEP, STORE]),
        ("import users_tasks", ["users_tasks:Store"], [SWEEP]),
        ("from users_tasks import sweep\n__all__ = ['sweep']", [], [STORE]),
        ("import users_tasks", ["users_tasks:sweep", "users_tasks:Store"], []),
        (
            "for each in '@daily', '@hourly': zmesh.function(durable=True, schedule=each)(share)",
            [],
            ["define a function for each"],
        ),
    ],
)
@pytest.mark.usefixtures("forgetting_imports")
def test_a_schedule_that_is_not_served_is_reported(tmp_path, caplog, source, specs, remedies):
    (tmp_path / "users_tasks.py").write_text(TASKS)
    (tmp_path / "users_shop.py").write_text(SHOP + source)
    load_application(["users_shop", *specs])
    assert [each.rpartition(": ")[2] for each in caplog.messages] == remedies


# -- values as people type them ----------------------------------------------------------------------------------------


class Size(enum.Enum):
    SMALL = "small"


@dataclasses.dataclass
class Order:
    item: str
    count: int = 1


def typed(kind, *words, file=b""):
    def function(dry_run=False): ...

    function.__annotations__["dry_run"] = kind
    signature = Signature(function)
    arguments = arguments_of("f", signature.describe().arguments, [*map(parse_assignment, words)], {"file": file})
    return signature.read_arguments(json.dumps(arguments).encode())["dry_run"]


@pytest.mark.parametrize("text", ["yes", "007", "a=b", "null", "", " 1 ", '"q"', "[1]", "1e3", "@", "a@b", "-x", "ü"])
@pytest.mark.parametrize("kind", [str, str | None])
def test_text_stays_the_text_that_was_typed(kind, text):
    assert typed(kind, f"dry_run={text}") == text


@pytest.mark.parametrize(
    ("kind", "words", "value"),
    [
        (int, "dry_run=007", 7),
        (int, "-3", -3),
        (int, "dry-run=1_000", 1000),
        (float, "dry_run=.5", 0.5),
        (bool, "dry_run=No", False),
        (int | None, "dry_run=None", None),
        (str | None, "dry_run:=null", None),
        (int | str, "dry_run=7", 7),
        (int | str, "dry_run=007", "007"),
        (Any, "dry_run=yes", "yes"),
        (Any, "dry_run=1.10", "1.10"),
        (Any, "dry_run=[1]", [1]),
        (str, "dry_run=@@ada", "@ada"),
        (Size, "dry_run=Small", Size.SMALL),
        (Literal["007", 8], "dry_run=8", 8),
        (list[str], "dry_run=007,yes", ["007", "yes"]),
        (list[str], "dry_run=Hello, world", ["Hello, world"]),
        (list[str], "dry_run=a,b|dry_run=1", ["a,b", "1"]),
        (list[int], "dry_run=1, 2", [1, 2]),
        (list[int], "dry_run=", []),
        (list, "dry_run=a,007,7", ["a", "007", 7]),
        (datetime, "2030-01-02 9:30", datetime.fromisoformat("2030-01-02T09:30:00")),
        (datetime | None, "2030-01-02", datetime.fromisoformat("2030-01-02T00:00:00")),
        (list[time], "9:30,23:05:01", [time(9, 30), time(23, 5, 1)]),
        (timedelta, "1h30m", timedelta(minutes=90)),
        (timedelta, "250ms", timedelta(seconds=0.25)),
        (timedelta, "0:01:30", timedelta(seconds=90)),
        (timedelta, "PT90S", timedelta(seconds=90)),
        (tuple[str, int], "dry_run=1,2", ("1", 2)),
        (Order, "dry_run.item=007|dry_run.count=2", Order("007", 2)),
        (Order | None, "dry_run={'item': 'a'}", Order("a")),
        (list[Order], 'dry_run={"item": "a", "count": 2}', [Order("a", 2)]),
        (dict[str, int], "dry_run.a=1", {"a": 1}),
    ],
)
def test_word_means_what_its_parameter_needs(kind, words, value):
    came = typed(kind, *words.split("|"))
    assert (came, type(came)) == (value, type(value))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_files_are_read_as_editors_and_spreadsheets_save_them(encoding):
    assert typed(str, "@file", file="Zoë\n".encode(encoding)) == "Zoë\n"
    assert typed(list[str], "@file", file="a, b\r\n007\r\n\r\n".encode(encoding)) == ["a, b", "007"]
    assert typed(Order, "@file", file='{"item": "é"}\r\n'.encode(encoding)) == Order("é")
    assert typed(np.ndarray, "@file", file="1,2\r\n3, 4.5\r\n".encode(encoding)).tolist() == [[1, 2], [3, 4.5]]


@pytest.mark.parametrize("text", ["1;2;\r;;\r3;4.5;", "1\t2\n3\t4.5", '"1","2"\n"3","4.5"', "# x y\n1e+00 2\n3 4.5\n"])
def test_array_is_read_from_a_table(text):
    assert typed(np.ndarray, "@file", file=text.encode()).tolist() == [[1, 2], [3, 4.5]]


@pytest.mark.parametrize(
    ("kind", "words", "said"),
    [
        (str, "dryrun=a", "unknown; did you mean 'dry_run'"),
        (str, "a|b", "too many arguments at 'b'"),
        (str, "dry_run=a|dry_run=b", "given twice"),
        (str, "@file", "byte 3 of 'file' is not UTF-8"),
        (float, "0,5", "expected `float`, got `str`: '0,5'"),
        (date, "01/02/2030", "expected a date such as '2030-12-31', got '01/02/2030'"),
        (timedelta, "1:30", "expected a duration such as"),
        (np.ndarray, "1,2\n3,n/a", "expected a number such as 1.5 in line 2, got 'n/a'"),
        (np.ndarray, "1,500;2,500", "in line 1, got '1,500'"),
        (np.ndarray, "1\n#N/A", "in line 2"),
        (bool, "maybe", "expected `bool`, got `str`: 'maybe'"),
        (Order, "dry_run.item=a|dry_run.cuont=2", "did you mean 'count'"),
        (Order, "dry_run={item:a}", "it needs single quotes around it"),
        (list[int], "[" * 1_000_000, "nested too deeply"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else None,
)
def test_word_that_does_not_fit_is_refused(kind, words, said):
    with pytest.raises(zmesh.InvalidArguments, match=said):
        typed(kind, *words.split("|"), file="Zoë".encode("cp1252"))
