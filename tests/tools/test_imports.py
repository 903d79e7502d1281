"""Budgets for what a plain ``zmesh-node`` and a script load. A new feature should be imported on its first use."""

import signal
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from types import CodeType

from tests.tools.programs import Program, environment

# The loaded bytecode of zmesh, with 1 to 4 % to spare. Splitting a file or writing a docstring hardly adds any.
MAX_NODE_BYTES = 5_150_000
MAX_SCRIPT_BYTES = 365_000
# Each version of Python compiles to another size, so the budgets apply to the oldest supported one, which CI uses.
HAS_BUDGETS = sys.version_info[:2] == (3, 14)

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


def size_of(code: CodeType) -> int:
    return len(code.co_code) + sum(size_of(each) for each in code.co_consts if isinstance(each, CodeType))


def own_bytecode_bytes(loaded: set[str]) -> int:
    names = [name for name in loaded if name.partition(".")[0] == "zmesh"]
    return sum(size_of(spec.loader.get_code(spec.name)) for spec in map(find_spec, names))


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
    assert by_node.isdisjoint(["zmesh.functions.jobs.execution", "zmesh.functions.actors.host"])
    assert by_node.isdisjoint(["zmesh.client.async_client", "zmesh.client.blocking"])
    assert by_node.isdisjoint(["aiohttp", "cryptography", "numpy", "pydantic", "spake2", "starlette", "zoneinfo"])

    by_script = set(script.stdout.split())
    assert by_script.isdisjoint(["asyncio", "logging", "shutil", "zmq", "zmesh.api", "zmesh.node.context"])

    if HAS_BUDGETS:
        assert own_bytecode_bytes(by_node) <= MAX_NODE_BYTES
        assert own_bytecode_bytes(by_script) <= MAX_SCRIPT_BYTES
