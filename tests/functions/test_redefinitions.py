"""A notebook cell that serves something runs again."""

from __future__ import annotations

import re
from functools import partial

import pytest

import zmesh
from tests.support.meshes import simulated

pytestmark = pytest.mark.computes
WRAPS = "def logged(inner):\n    return functools.wraps(inner)(lambda: inner())\n"
CELLS = {
    "function": "@zmesh.function\ndef draft() -> str: ...",
    "named": "@zmesh.function(name='text')\ndef draft() -> str: ...",
    "decorated": "@logged\ndef draft() -> str: ...",
    "method": "class Writer:\n    def draft(self) -> str: ...\ndraft = Writer().draft",
    "subscriber": "@zmesh.subscriber('notes')\ndef draft(note: str) -> None: ...",
    "handler": "def draft(message): ...",
}


def earlier_agents(caplog) -> list[int]:
    found = re.findall(r"an earlier definition of __main__\.\S*draft .*unregister_agent\((\d+)\)", caplog.text)
    caplog.clear()
    return list(map(int, found))


@pytest.mark.parametrize("kind", CELLS)
@simulated
async def test_warning_names_each_earlier_definition_that_is_still_served(mesh, caplog, kind):
    node = await mesh.node("notebook")
    notebook = {"zmesh": zmesh, "__name__": "__main__"}
    exec(f"import functools\n{WRAPS}", notebook)  # noqa: S102
    serve = partial(node.register_agent, None, ["draft"]) if kind == "handler" else node.serve

    async def run_cell() -> zmesh.Agent:
        exec(CELLS[kind], notebook)  # noqa: S102
        return await serve(notebook["draft"])

    first = await run_cell()
    second = await serve(notebook["draft"])
    assert earlier_agents(caplog) == []
    third = await run_cell()
    assert earlier_agents(caplog) == [first.agent_id, second.agent_id]
    for agent in (first, second, third):
        await node.unregister_agent(agent.agent_id)
    await run_cell()
    assert earlier_agents(caplog) == []


@simulated
async def test_closures_lambdas_and_versions_under_other_names_get_no_warning(mesh, caplog):
    def answering(text: str):
        def draft() -> str:
            return text

        return draft

    node = await mesh.node("notebook")
    for version in ("v1", "v2"):
        await node.serve(answering(version))
        notebook = {"__name__": "__main__"}
        exec("def draft() -> str: ...", notebook)  # noqa: S102
        await node.serve(notebook["draft"], name=version)
    await node.register_agent(None, ["letter"], lambda _: b"a")
    await node.register_agent(None, ["letter"], lambda _: b"b")
    assert "earlier definition" not in caplog.text
