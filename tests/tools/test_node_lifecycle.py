"""Startup and shutdown code, the grace period and the log of ``zmesh-node``."""

from __future__ import annotations

import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import (
    UNBUFFERED,
    NodeHere,
    Program,
    command,
    node_here,
    node_on_a_terminal,
    run_here,
    run_via_node,
    slow,
    soon,
    start_node,
)
from tests.tools.workers.applications import call, notes, write_app
from zmesh.tools.node_agents import load_application


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working directory, in which this process may import ``app``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    sys.modules.pop("app", None)


MODEL = """
@zmesh.lifespan
async def lifespan(network):
    global NETWORK
    NETWORK = network
    note(f"startup on {network.node_id}")
    yield
    note(f"shutdown on {network.node_id}")

class Model:
    async def start(self, agent):
        note(f"start of {agent.capabilities[0]}")
        await agent.request(zmesh.Capability("echo"), b"it can send")
        assert NETWORK.registry.agent(agent.agent_id) is not None
        await until("go")
        self.weight = 2

    def stop(self):
        note("stop")

    @zmesh.function
    def predict(self, x: int) -> int:
        return self.weight * x

model = Model()
predict = model.predict
"""


@pytest.mark.parametrize("specs", ["app", "app:model", "app:Model", "app:predict", "app,app:model"])
def test_startup_and_shutdown_code_runs_once_however_an_object_is_named(home: Path, specs: str) -> None:
    write_app(home, MODEL)
    (home / "go").touch()
    with node_here(home, "--name", "desk", "--agent", specs) as node:
        node.event("banner")
        assert call(home, "predict", "3") == 6
    assert notes(home) == ["startup on desk", "start of predict", "stop", "shutdown on desk"]


def test_nothing_is_announced_until_all_startup_code_has_finished(home: Path) -> None:
    def announced() -> set[str]:
        added = [event["agent"] for event in observer.events if event["event"] == "agent_added"]
        return {capability for agent in added for capability in agent["capabilities"]}

    write_app(home, MODEL.replace('await until("go")', "await mark_and_wait()") + MARKER)
    with node_here(home, "--name", "desk") as observer, start_node(home, "--agent", "app") as node:
        observer.wait_until(lambda: "marker" in announced(), "the startup does not begin")
        assert announced() == {"echo", "marker"}
        (home / "go").touch()
        node.event("banner")
        observer.wait_until(lambda: {"predict", "whoami"} <= announced(), "the functions are not announced")
        assert call(home, "predict", "3") == 6


# An announcement lists all agents of a node. So one that has the marker shows what else was announced by then.
MARKER = """
async def mark_and_wait():
    await NETWORK.register_agent(capabilities=["marker"], handler=lambda message: None)
    await until("go")
"""


def test_start_may_take_no_argument_and_that_of_a_thread_is_left_alone(home: Path) -> None:
    source = """
    import threading

    class Plain:
        def start(self):
            note("started")
        @zmesh.function
        def one(self) -> None: ...

    class Poller(threading.Thread):
        @zmesh.function
        def two(self) -> None: ...

    plain = Plain()
    poller = Poller()
    poller.start()
    """
    write_app(home, source)
    with node_here(home, "--agent", "app") as node:
        node.event("banner")
    assert notes(home) == ["started"]


FAILING = "def read_weights():\n    return {}['weights']\n"


@pytest.mark.parametrize(
    ("source", "spec", "sentence"),
    [
        ("@zmesh.lifespan\nasync def life(network):\n    yield read_weights()", "app", "app.life() raised KeyError"),
        ("class M:\n    def start(self, a): read_weights()\n    def handle(self, m): ...", "app:M", "start() raised"),
        ("class M:\n    def __init__(self): read_weights()", "app:M", "M() raised KeyError"),
        ("read_weights()", "app", "importing app raised KeyError"),
    ],
)
def test_a_failed_startup_prints_a_traceback_of_the_users_code(
    home: Path, source: str, spec: str, sentence: str
) -> None:
    write_app(home, FAILING + source)
    ended = run_here("zmesh-node", "--agent", spec, home=home)
    errors = ended.stderr.decode()
    assert ended.returncode == 2
    assert set(re.findall(r'File "(.*)"', errors)) == {str(home / "app.py")}
    assert "in read_weights" in errors
    assert sentence in errors.splitlines()[-1]


def test_sys_exit_during_the_import_is_a_failure(home: Path) -> None:
    write_app(home, "raise SystemExit('set DATABASE_URL')")
    ended = run_here("zmesh-node", "--agent", "app", home=home)
    assert (ended.returncode, b"set DATABASE_URL" in ended.stderr) == (2, True)


def test_a_lifespan_that_fails_later_stops_the_node(home: Path) -> None:
    source = """
    async def poll():
        await until("go")
        raise OSError("the sensor is gone")

    @zmesh.lifespan
    async def lifespan(network):
        async with asyncio.TaskGroup() as group:
            group.create_task(poll())
            yield
    """
    write_app(home, source)
    with node_here(home, "--agent", "app") as node:
        (home / "go").touch()
        code, errors = node.wait()
    assert (code, "the sensor is gone" in errors) == (1, True)


def test_a_module_may_have_only_a_lifespan(home: Path) -> None:
    source = (
        "import contextlib, zmesh\n@zmesh.lifespan\n@contextlib.asynccontextmanager\nasync def life(network): yield"
    )
    (home / "app.py").write_text(source, encoding="utf-8")
    application = load_application(["app"])
    assert (application.definitions, len(application.lifespans)) == ((), 1)


def test_the_middleware_of_all_modules_applies_once_and_in_order(home: Path) -> None:
    (home / "hooks.py").write_text("import zmesh\n@zmesh.middleware\ndef shared(call): yield", encoding="utf-8")
    write_app(home, "@zmesh.middleware\ndef own(call): yield\nfrom hooks import shared")
    try:
        for specs, names in [(["app"], ["own", "shared"]), (["hooks", "app:whoami"], ["shared", "own"])]:
            (definition,) = load_application(specs).definitions
            assert [each.__name__ for each in definition.middleware] == names
    finally:
        sys.modules.pop("hooks", None)


def test_a_module_with_only_a_class_is_told_how_to_serve_it(home: Path) -> None:
    (home / "app.py").write_text("import zmesh\nclass Model:\n  @zmesh.function\n  def f(self): ...", encoding="utf-8")
    with pytest.raises(
        zmesh.ConfigurationError, match=r"Add 'model = Model\(\)' to the module, or use --agent app:Model"
    ):
        load_application(["app"])


def test_a_lifespan_without_the_decorator_is_not_ignored_silently(home: Path, caplog: pytest.LogCaptureFixture) -> None:
    write_app(home, "async def lifespan(network):\n    yield")
    load_application(["app"])
    assert "decorate it with @zmesh.lifespan" in caplog.text


def test_a_lifespan_is_an_async_generator_that_takes_the_network() -> None:
    def plain(network: object) -> Iterator[None]:
        yield

    async def without_argument():
        yield

    with pytest.raises(zmesh.UsageError, match="needs an 'async def' with one 'yield'"):
        zmesh.lifespan(plain)
    with pytest.raises(zmesh.UsageError, match="must take one argument, the network"):
        zmesh.lifespan(without_argument)


# -- SIGTERM -----------------------------------------------------------------------------------------------------------

HELD = """
@zmesh.lifespan
async def lifespan(network):
    yield
    note("shutdown")

@zmesh.function
async def held() -> str:
    note("began")
    await until("go")
    note("finished")
    return "finished"

async def main():
    async with zmesh.AgentNetwork() as network:
        await network.serve(held)
        await asyncio.Event().wait()

if __name__ == "__main__":
    zmesh.run(main())
"""
SERVERS = {
    "node": command("zmesh-node", "--agent", "app"),
    "workers": command("zmesh-node", "--agent", "app", "--workers", "1"),
    "program": [sys.executable, "app.py"],
}


@pytest.mark.parametrize(
    ("server", "is_hurried"),
    [("node", False), *slow(("node", True), ("workers", True), ("program", False), ("program", True))],
)
def test_sigterm_lets_a_running_call_finish_unless_a_second_one_comes(
    home: Path, server: str, is_hurried: bool
) -> None:
    write_app(home, HELD)
    with (
        node_here(home, "--name", "desk") as desk,
        Program(SERVERS[server], home=home, more={"ZMESH_GRACE_PERIOD_S": "600"}) as worker,
    ):
        desk.expect(lambda event: event["event"] == "agent_added" and event["agent"]["capabilities"] == ["held"])
        with Program(command("zmesh", "call", "held", "--json", "--timeout", "80"), home=home) as caller:
            soon(lambda: notes(home), "the call does not start")
            worker.signal(signal.SIGTERM)
            desk.expect(lambda event: event["event"] == "node_changed" and event["node"]["status"] == "maintenance")
            if is_hurried:
                worker.signal(signal.SIGTERM)
            else:
                (home / "go").touch()
                assert caller.event("result")["result"] == "finished"
            assert worker.wait()[0] == (143 if server == "program" else 0)
    expected = ["began", *([] if is_hurried else ["finished"]), *([] if server == "program" else ["shutdown"])]
    assert notes(home) == expected


@pytest.mark.slow
def test_shutdown_code_does_not_fail_a_job_that_outlasts_the_grace_period(home: Path) -> None:
    source = """
    models = {"en": "model"}

    @zmesh.lifespan
    async def lifespan(network):
        yield
        models.clear()
        while "began" in pathlib.Path("notes.txt").read_text()[-7:]:
            await asyncio.sleep(0.01)

    @zmesh.function(durable=True)
    def train() -> str:
        note("began")
        while models and not os.path.exists("go"):
            time.sleep(0.01)
        try:
            return models["en"]
        finally:
            note("ended")
    """
    write_app(home, source)
    with node_here(home, "--name", "desk"):
        with start_node(home, "--agent", "app", "--no-voter", "--grace-period-s", "0.1") as worker:
            worker.event("banner")
            assert run_via_node("call", "--spawn", "train", "--id", "j", "--timeout", "60", home=home).returncode == 0
            soon(lambda: notes(home), "the job does not start")
            worker.signal(signal.SIGTERM)
            assert worker.wait()[0] == 0
        assert notes(home) == ["began", "ended"]
        assert b'"state": "queued"' in run_via_node("jobs", "show", "j", "--json", home=home).stdout


# -- the log -----------------------------------------------------------------------------------------------------------

LINE = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} "
LOGGING = """
import logging
logging.getLogger("app").warning("while importing")
logging.getLogger("chatty").setLevel(logging.INFO)

@zmesh.function
def predict(context: zmesh.Context) -> int:
    logging.getLogger("app").info("hidden")
    logging.getLogger("chatty").info("asked for")
    return {}["weights"]

@zmesh.function(durable=True)
def train() -> int:
    return {}["samples"]

@zmesh.function
async def complain(context: zmesh.Context) -> None:
    context.network.report_incident("too_hot", "90 degrees", "oven")
"""


@pytest.mark.parametrize(("options", "label"), [((), ""), *slow((("--workers", "1"), r"\[worker-1\]"))])
def test_the_log_has_time_level_source_and_message(home: Path, options: tuple[str, ...], label: str) -> None:
    write_app(home, LOGGING)
    with Program(command("zmesh-node", "--name", "desk", "--agent", "app", *options), home=home) as node:
        ready = node.line("desk is ready")
        assert re.match(f"{LINE}INFO zmesh.node: desk is ready in mesh 'default' at .*, serving whoami, predict", ready)
        assert run_via_node("call", "predict", home=home).returncode == 1
        assert run_via_node("call", "--spawn", "train", "--timeout", "60", home=home).returncode == 0
        node.error("KeyError: 'samples'")
        call(home, "complain")
        assert re.fullmatch(rf"{LINE}WARNING oven{label}: 90 degrees \[too_hot\]", node.line("90 degrees"))
        node.signal(signal.SIGTERM)
        _, errors = node.wait()
    assert all(re.match(LINE, event["text"]) for event in node.events)
    assert re.search(f"^{LINE}WARNING app{label}: while importing$", errors, re.MULTILINE)
    assert re.search(f"^{LINE}INFO chatty{label}: asked for$", errors, re.MULTILINE)
    assert re.search(rf"^{LINE}ERROR zmesh.handlers{label}: predict\(\) raised", errors, re.MULTILINE)
    assert re.search(rf"^{LINE}ERROR zmesh.jobs{label}: .*\btrain\b", errors, re.MULTILINE)
    assert set(re.findall(r'File "(.*)"', errors)) == {str(home / "app.py")}
    assert "hidden" not in errors
    assert "90 degrees" not in errors


@pytest.mark.parametrize(("options", "shows_agents"), [((), False), (("--log-level", "info"), True)])
def test_agents_that_join_are_only_logged_on_request(home: Path, options: tuple[str, ...], shows_agents: bool) -> None:
    with node_here(home, "--name", "alpha") as alpha, NodeHere(["--name", "beta", *options], home=home) as beta:
        beta.line("INFO zmesh.node: node alpha")
        alpha.type("maintenance on")
        beta.line("in maintenance")  # this record of alpha has its agent too
    assert any("(echo) on alpha" in event["text"] for event in beta.events) is shows_agents


def test_a_higher_level_hides_the_nodes_own_events(home: Path) -> None:
    write_app(home)
    with NodeHere(["--agent", "app", "--log-level", "warning"], home=home) as node:
        call(home, "whoami")
    assert [event for event in node.events if " INFO " in event["text"]] == []


@pytest.mark.slow
def test_agents_that_join_are_shown_at_the_prompt(home: Path) -> None:
    write_app(home)
    with node_here(home, "--name", "alpha", "--agent", "app"), node_on_a_terminal(home, "--name", "beta") as terminal:
        terminal.expect(r"INFO zmesh.node: function whoami on alpha was added")


def test_a_log_has_no_join_string(home: Path) -> None:
    with Program(command("zmesh-node"), home=home, more=UNBUFFERED) as node:
        assert "zmesh invite" in node.line("next machine")
    assert "zmesh1." not in str(node.events)


BLOCKING_STARTUP = """
@zmesh.lifespan
async def load(network):
    import os, time
    while not os.path.exists("go"):
        time.sleep(0.01)
    yield

@zmesh.function
def chat(name: str) -> str:
    return f"hello {name}"
"""


@pytest.mark.parametrize("workers", [(), ("--workers", "1")])
def test_a_call_says_that_its_worker_is_starting_or_waits_for_it(home: Path, workers: tuple[str, ...]) -> None:
    def error_of(line: str) -> str:
        return str(desk.type(line))

    write_app(home, BLOCKING_STARTUP)
    with node_here(home, "--name", "desk") as desk, start_node(home, "--name", "gpu", "--agent", "app", *workers):
        desk.event("banner")
        soon(lambda: "a worker is still starting on node gpu" in error_of("call chat Ada"), "nothing says so")
        assert "--wait-for-ready" in error_of("call chat Ada")
        assert "does not apply to jobs" in error_of("call chat Ada --wait-for-ready --spawn")
        late = run_via_node("call", "chat", "Ada", "--wait-for-ready", "--timeout", "0.3", home=home)
        assert b"chat: no receiver was ready within 0.3 s" in late.stderr
        desk.write("call chat Ada --wait-for-ready")
        (home / "go").touch()
        assert "hello Ada" in str(desk.event("result"))
        soon(lambda: "starting" not in error_of("call missing"), "the node still counts as starting")
