"""The workers of a mesh iterate over sets in one order."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import Program, config_of, soon, start_node
from tests.tools.workers.applications import events, notes, write_app
from zmesh.tools.hash_seed import SEED_FILE, seed_of

WORDS = [f"word {number}" for number in range(60)]
VARIABLES = {"PYTHONHASHSEED": "", "PYTHONDONTWRITEBYTECODE": ""}
# Each import notes the order of a set literal, in which some hashes collide.
ORDER = f"""
note([word for word in {{{repr(WORDS[::-1])[1:-1]}}}])

@zmesh.function(durable=True)
async def job() -> None: ...
"""
CRAWL = """
async def visit(number: int, word: str) -> None:
    if number == 5:
        pathlib.Path("waiting").touch()
        await until("continue")
    note(word)

@zmesh.function(durable=True)
async def crawl(context: zmesh.Context, words: list[str]) -> None:
    for number, word in enumerate(list(set(words) - {"other"})):
        await context.step(visit, number, word)
"""
# It notes each time that zmesh-node is loaded, and ends when it imports the user's code.
SCRIPT = f"""#!{sys.executable}
import sys
from zmesh.tools.start import zmesh_node
def note_load(event, args):
    if event == "exec" and args[0].co_filename.endswith("tools/node.py"):
        print("load", flush=True)
sys.addaudithook(note_load)
sys.exit(zmesh_node())
"""
PROBE = """
import json, os, pathlib
name = pathlib.Path("/proc/self/comm").read_text().strip()
print(json.dumps({"event": "probe", "hash": hash("a"), "name": name, "seed": os.getenv("PYTHONHASHSEED")}), flush=True)
os._exit(0)
"""


def worker(home: Path, source: str, *arguments: str) -> Program:
    if not home.exists():
        home.mkdir()
        write_app(home, source)
    return start_node(home, "--name", home.name, "--agent", "app", *arguments, more=VARIABLES)


def probe(
    home: Path, *launcher: str, arguments: tuple[str, ...] = ("--agent=probe",), seed: str = ""
) -> dict[str, object]:
    home.mkdir(exist_ok=True)
    (home / "probe.py").write_text(PROBE, encoding="utf-8")
    script = home / "zmesh-node"
    script.write_text(SCRIPT, encoding="utf-8")
    script.chmod(0o700)
    with Program([*launcher, str(script), *arguments], home=home, more={"PYTHONHASHSEED": seed}) as program:
        return program.event("probe") | {"loads": len(events(program, "line"))}


def test_a_job_in_a_loop_over_a_set_resumes_on_a_machine_that_has_just_joined(tmp_path: Path) -> None:
    one = tmp_path / "one"
    two = tmp_path / "two"
    with worker(one, CRAWL, "--grace-period-s", "0.1") as first:
        join = first.invite()
        with start_node(one) as keeper, zmesh.connect(config_of(one)) as mesh:
            keeper.event("banner")
            job = mesh.remote("crawl").spawn(words=WORDS)
            soon((one / "waiting").exists, "the job does not reach its sixth step")
            with worker(two, CRAWL, "--join", join) as second:
                (two / "continue").touch()
                second.event("banner")
                first.signal(signal.SIGTERM)
                job.result(timeout_s=60)
    assert len(notes(one)) == 5
    assert sorted(notes(one) + notes(two)) == sorted(WORDS)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--workers=1", "--reload"])
def test_supervised_and_plain_workers_have_one_order_with_and_without_cached_code(tmp_path: Path, option: str) -> None:
    home = tmp_path / "desk"
    with worker(home, ORDER, option) as node:
        node.event("banner")
        node.signal(signal.SIGHUP)
        events(node, "worker_started", at_least=2)
        with worker(tmp_path / "lamp", ORDER, "--join", node.invite()) as plain:
            plain.event("banner")
    (order,) = notes(tmp_path / "lamp")
    assert notes(home) == [order, order]


@pytest.mark.slow
def test_a_worker_that_pairs_with_another_mesh_takes_its_order(tmp_path: Path) -> None:
    with worker(tmp_path / "lamp", ORDER) as lamp:
        (address,) = lamp.event("banner")["addresses"]
        with worker(tmp_path / "desk", ORDER, "--bootstrap", address) as desk:
            code = desk.event("join_code", node_id="lamp")["code"]
            lamp.event("join_request", name="desk")
            lamp.type(code)
            desk.event("banner", mesh_id=lamp.event("banner")["mesh_id"])
    before, after = notes(tmp_path / "desk")
    assert [before] != [after] == notes(tmp_path / "lamp")


def test_the_remembered_seed_only_saves_time(tmp_path: Path) -> None:
    first = probe(tmp_path)
    assert (first["loads"], first["name"], first["seed"]) == (2, "zmesh-node", None)
    assert (tmp_path / SEED_FILE).stat().st_mode & 0o777 == 0o600
    for wrong in ("1", "-1", "4294967296", "longer than any seed"):
        (tmp_path / SEED_FILE).write_text(wrong, encoding="utf-8")
        assert probe(tmp_path) == first
    assert probe(tmp_path, seed="random") == first | {"loads": 1}
    assert probe(tmp_path, sys.executable, "-E")["hash"] == first["hash"]


def test_a_seed_of_the_user_is_kept(tmp_path: Path) -> None:
    found = probe(tmp_path / "one", seed="5")
    assert (found["loads"], found["seed"]) == (1, "5")
    assert probe(tmp_path / "two", sys.executable, "-E", seed="5")["hash"] == found["hash"]


def test_a_node_that_cannot_be_restarted_still_runs(tmp_path: Path) -> None:
    assert probe(tmp_path / "isolated", sys.executable, "-I")["loads"] == 1
    piping = ("sh", "-c", 'echo \'agent = ["probe"]\' | "$@"', "sh")
    assert probe(tmp_path / "piped", *piping, arguments=("--config", "/dev/stdin"))["loads"] == 1


def test_the_seed_of_a_mesh_never_changes() -> None:
    assert seed_of(b"gate") == "1118262017"
