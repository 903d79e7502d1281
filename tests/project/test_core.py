"""The core stands alone: it runs while the imports of ``zmesh.functions`` and ``zmesh.gateway`` are refused."""

import configparser
import os
import re
import signal
import subprocess
import sys
import typing
from pathlib import Path

import pytest

import zmesh
from tests.runner import selection
from tests.support import CORE_ONLY
from tests.tools.programs import PATIENCE_S, ROOT, environment, example, start_node

REFUSING = {"PYTHONPATH": f"{ROOT}{os.pathsep}{CORE_ONLY}"}

AGENTS = """
def shout(message):
    return message.payload.upper()
"""
TOPIC_AND_LOCK = """
import dataclasses, zmesh, zmesh.testing

@dataclasses.dataclass
class Reading:
    celsius: float

async def main():
    async with zmesh.AgentNetwork() as network:
        topic = network.topic("hall", Reading)
        await topic.publish(Reading(21.5), retain=True)
        async with topic.subscribe(last_values=True) as events:
            print((await anext(events)).value)
        async with network.coordinator.lock("door"):
            print("locked")

zmesh.run(main())
"""
CLIENTS = """
import asyncio, zmesh

with zmesh.connect() as mesh:
    print(mesh.request(zmesh.Capability("shout"), b"blocking").payload.decode())
    mesh.topic("hall", float).publish(21.5, retain=True)
    with mesh.coordinator.lock("door"):
        mesh.state.counter("visits").add()
    print(repr(mesh))

async def main():
    async with zmesh.AsyncClient() as mesh:
        print((await mesh.request(zmesh.Capability("shout"), b"async")).payload.decode())
        async with mesh.topic("hall", float).subscribe(last_values=True) as events:
            print((await anext(events)).value, await mesh.state.counter("visits").value())

asyncio.run(main())
with zmesh.connect() as mesh:
    print(mesh.run(lambda network: network.config.client))
"""
SUBSCRIBER = """
import zmesh

@zmesh.subscriber("hall")
def show(celsius: float) -> None: ...
"""
MIXED_TESTS = """
import asyncio, zmesh

@zmesh.function(durable=True)
async def work(context: zmesh.Context) -> None: ...

def test_core():
    assert zmesh.unpack(zmesh.pack(1)) == 1

def test_remote():
    zmesh.connect().remote(work)

def test_gateway_in_a_task_group():
    async def load():
        import zmesh.gateway

    async def main():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(load())

    asyncio.run(main())

def test_unasked():
    zmesh.base.lazy.load("zmesh.functions")
"""


def run_without_the_packages(home: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    options = {"capture_output": True, "text": True, "timeout": PATIENCE_S}
    return subprocess.run([sys.executable, *arguments], env=environment(home, REFUSING), cwd=home, **options)


def output_of(home: Path, *arguments: str) -> list[str]:
    done = run_without_the_packages(home, *arguments)
    assert done.returncode == 0, done.stderr
    assert "is refused" not in done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize("name", ["function", "gateway"])
def test_the_imports_are_really_refused(tmp_path, name):
    assert "is refused" in run_without_the_packages(tmp_path, "-c", f"import zmesh; zmesh.{name}").stderr


def test_agents_messages_and_state_need_only_the_core(tmp_path):
    assert output_of(tmp_path, *example("agent_network")[1:])[-1] == "agent 2 stored b'bonjour'"


def test_a_typed_topic_and_a_lock_need_only_the_core(tmp_path):
    assert output_of(tmp_path, "-c", TOPIC_AND_LOCK) == ["Reading(celsius=21.5)", "locked"]


def test_zmesh_node_its_commands_and_its_clients_need_only_the_core(tmp_path):
    (tmp_path / "agents.py").write_text(AGENTS, encoding="utf-8")
    with start_node(tmp_path, "--agent", "agents:shout", more=REFUSING) as node:
        node.event("banner")
        assert output_of(tmp_path, "-c", CLIENTS) == [
            "BLOCKING",
            "<BlockingClient, attached>",
            "ASYNC",
            "21.5 1",
            "True",
        ]
        assert "SHELL" in output_of(tmp_path, "-m", "zmesh.tools.main", "request", "shout", "shell")[0]
        findings = run_without_the_packages(tmp_path, "-m", "zmesh.tools.main", "doctor").stdout
        assert "??  the jobs were not checked: zmesh.functions is refused" in findings
        for line in ("members", "topics", "state list"):
            assert node.type(line)["event"] == "result"
        node.signal(signal.SIGTERM)
        code, errors = node.wait()
    assert code == 0, errors
    assert "is refused" not in f"{errors}{node.events}"


def test_serving_a_subscriber_names_the_missing_package(tmp_path):
    (tmp_path / "hall.py").write_text(SUBSCRIBER, encoding="utf-8")
    done = run_without_the_packages(tmp_path, "-m", "zmesh.tools.node", "--agent", "hall")
    assert done.returncode == 1
    assert "ImportError: zmesh.functions is refused" in done.stderr


@pytest.mark.parametrize("owner", ["AgentNetwork", "AsyncClient", "BlockingClient"])
def test_type_hints_of_the_core_name_the_types_of_functions(owner):
    remote = getattr(zmesh, owner).remote
    assert zmesh.FunctionInfo in typing.get_args(typing.get_type_hints(remote)["function"])
    for overload in typing.get_overloads(remote):
        hints = typing.get_type_hints(overload)
        assert hints["options"] == typing.Unpack[zmesh.CallOptions]
        assert "ForwardRef" not in str(hints)


def test_core_run_skips_a_test_that_asks_for_functions_and_fails_one_whose_core_loads_them(tmp_path):
    (tmp_path / "test_mixed.py").write_text(MIXED_TESTS, encoding="utf-8")
    done = run_without_the_packages(tmp_path, "-m", "pytest", "-v", "-p", "tests.support.core_run")
    assert dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout)) == {
        "core": "PASSED",
        "remote": "SKIPPED",
        "gateway_in_a_task_group": "SKIPPED",
        "unasked": "FAILED",
    }


def imports_from_higher_layers(folder: str, source: str) -> list[str]:
    """The test files of higher layers that a file in this folder imports. Every layer uses ``tests/support``."""
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    layers = [*settings["importlinter:contract:layers"]["layers"].strip().splitlines(), "support"]
    heights = {name: -index for index, layer in enumerate(layers) for name in layer.split(" | ")}
    imported = re.findall(r"^\s*(?:from|import) tests\.(\w+)((?:\.\w+)*(?:\.| import )test_\w+)", source, re.MULTILINE)
    return [other + rest for other, rest in imported if heights.get(other, 1) > heights[folder]]


def test_no_test_of_the_core_imports_a_test_file_of_a_higher_layer():
    found = {
        path.relative_to(selection.TESTS).as_posix(): imports_from_higher_layers(folder, path.read_text("utf-8"))
        for folder in (*selection.CORE_FOLDERS, "support")
        for path in (selection.TESTS / folder).rglob("*.py")
    }
    assert len(found) > 300
    assert {path: imported for path, imported in found.items() if imported} == {}


def test_an_import_from_a_higher_layer_is_noticed():
    source = """
        from tests.functions.jobs.test_jobs import keep
        from tests.coordinator import test_singletons
        import tests.project.test_pages
        from tests.state.test_budget import fill
        from tests.messaging.test_outbox import send
    """
    assert imports_from_higher_layers("state", source) == [
        "functions.jobs.test_jobs",
        "coordinator import test_singletons",
        "project.test_pages",
    ]
