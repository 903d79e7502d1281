"""A filter by name that matches nothing says so, because an empty list does not reveal a misspelling."""

import logging

from tests.gateway.support.office import double
from tests.gateway.support.simulated import at_desk
from zmesh.gateway.mcp.assistant import Assistant
from zmesh.gateway.mcp.function_tools import MAX_PATTERNS
from zmesh.tools.commands.members import agents
from zmesh.tools.framework.context import CommandContext


async def assistant_at(desk):
    await desk.network.serve(double)
    assistant = Assistant("planner", has_builtin_tools=False)
    await assistant.register(desk.network)
    return assistant


@at_desk
async def test_name_that_matches_no_function_is_logged_once(desk, caplog):
    assistant = await assistant_at(desk)
    for _ in range(2):
        assert [tool["name"] for tool in await assistant.list_tools(["doble", "double", "d*", "dou>"])] == [
            "double",
            "job",
        ]
    (record,) = [record for record in caplog.records if record.name == "zmesh.mcp"]
    assert record.levelno == logging.ERROR
    assert "planner gets no tool for 'doble'" in record.getMessage()
    assert record.getMessage().endswith("did you mean 'double'?")


@at_desk
async def test_changing_patterns_cannot_flood_the_log(desk, caplog):
    assistant = await assistant_at(desk)
    await assistant.list_tools([f"tool{number}" for number in range(MAX_PATTERNS)])
    await assistant.list_tools(["another"])
    assert caplog.text.count("gets no tool for") == MAX_PATTERNS


@at_desk
async def test_capability_that_no_agent_has_gives_a_warning(desk):
    context = CommandContext(desk.network, 1.0, print)
    (warning,) = [report async for report in agents(context, "shuot")]
    assert warning.is_for_logs
    assert warning.lines == ["no agent has the capability 'shuot'; did you mean 'shout'?"]
    assert [report.event async for report in agents(context, "shout")] == ["agent"]
