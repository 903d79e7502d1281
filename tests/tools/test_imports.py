"""Budgets for what a plain ``zmesh-node`` and a script load. A new feature should be imported on its first use."""

import signal
import subprocess
import sys
from pathlib import Path

from tests.tools.programs import Program, environment

# These count the modules of zmesh, with about 2 % to spare for files that are split.
MAX_NODE_MODULES = 568
MAX_SCRIPT_MODULES = 76

NODE = """
import sys
from zmesh.tools import command_server
from zmesh.tools.start import zmesh_node

command_server.shell_parser = None  # Only a command may create the parser.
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
    assert by_node.isdisjoint(["zmesh.client.async_client", "zmesh.client.blocking"])
    assert by_node.isdisjoint(["aiohttp", "cryptography", "numpy", "pydantic", "spake2", "starlette", "zoneinfo"])

    by_script = set(script.stdout.split())
    assert len(own_modules(by_script)) <= MAX_SCRIPT_MODULES
    assert by_script.isdisjoint(["asyncio", "logging", "shutil", "zmq", "zmesh.api", "zmesh.node.context"])
