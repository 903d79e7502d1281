"""Budgets for what a plain ``zmesh-node`` and a script load. A new feature should be imported on its first use."""

import os
import resource
import shutil
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path

import zmesh
from tests.tools.programs import Program, config_of, environment, run_via_node

# These count the modules of zmesh, with about 2 % to spare for files that are split.
MAX_NODE_MODULES = 470
MAX_SCRIPT_MODULES = 76

NODE = """
import sys
from zmesh.tools.start import zmesh_node

code = zmesh_node()
print(*(name for name, module in list(sys.modules.items()) if getattr(module, "__spec__", None)), file=sys.stderr)
sys.exit(code)
"""
SCRIPT = """
import sys, zmesh

zmesh.connect().topic("sensors.hall", float).publish(21.5)
print(*(name for name, module in list(sys.modules.items()) if getattr(module, "__spec__", None)))
"""


def own_modules(loaded: set[str]) -> list[str]:
    return sorted(name for name in loaded if name.partition(".")[0] == "zmesh")


def test_a_plain_node_and_a_script_that_publishes_stay_within_their_budgets(tmp_path: Path) -> None:
    with Program([sys.executable, "-c", NODE, "--json"], home=tmp_path) as node:
        node.event("banner")
        script = subprocess.run(
            [sys.executable, "-c", SCRIPT], env=environment(tmp_path), capture_output=True, text=True, check=True
        )
        node.signal(signal.SIGTERM)
        code, errors = node.wait()
    assert code == 0, errors

    by_node = set(errors.split())
    assert "zmesh.node.assembly" in by_node
    assert len(own_modules(by_node)) <= MAX_NODE_MODULES
    assert by_node.isdisjoint(["zmesh.functions.jobs.execution", "zmesh.functions.actors.host"])
    assert by_node.isdisjoint(["zmesh.api", "zmesh.client", "zmesh.tools.cli"])
    assert by_node.isdisjoint(["aiohttp", "cryptography", "numpy", "pydantic", "spake2", "starlette", "zoneinfo"])

    by_script = set(script.stdout.split())
    assert len(own_modules(by_script)) <= MAX_SCRIPT_MODULES
    assert by_script.isdisjoint(["asyncio", "logging", "shutil", "zmq", "zmesh.api", "zmesh.node.context"])


def test_a_node_keeps_its_own_version_after_an_upgrade_has_replaced_its_files(tmp_path: Path) -> None:
    package = Path(shutil.copytree(zmesh.__path__[0], tmp_path / "installed" / "zmesh"))
    with Program(
        [sys.executable, "-c", NODE, "--json"], home=tmp_path, more={"PYTHONPATH": str(package.parent)}
    ) as node:
        node.event("banner")
        for source in package.rglob("*.py"):
            source.write_text("raise ImportError('this is the new version')")
        shutil.rmtree(package / "tools" / "commands")

        assert node.type("request echo hello")["event"] == "result"
        # Only a running node can execute the first command, and the second needs the modules of jobs.
        for line in ("ready", "jobs list"):
            done = run_via_node(*line.split(), home=tmp_path)
            assert done.returncode == 0, done.stderr


def test_a_node_whose_last_file_descriptor_goes_to_its_first_command_answers_it(tmp_path: Path) -> None:
    program = f"import os; print(os.getpid(), 'is my id'){NODE}"
    with Program([sys.executable, "-c", program, "--json"], home=tmp_path) as node:
        node.event("banner")
        pid = int(node.line("is my id").split()[0])
        with zmesh.connect(config_of(tmp_path)) as client:
            client.registry.nodes()  # A node that answers has opened all that it keeps open.
            lowest_free = next(each for each in count() if not os.path.lexists(f"/proc/{pid}/fd/{each}"))
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (lowest_free + 1, lowest_free + 1))

            done = run_via_node("request", "echo", "hello", home=tmp_path)
            assert done.returncode == 0, done.stderr
