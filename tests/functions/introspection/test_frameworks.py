"""Real agent frameworks accept remotes as tools."""

import json
import sys

import pytest

from tests.support.frameworks import scripted_model
from tests.tools.programs import Program

pytestmark = [pytest.mark.system, pytest.mark.slow]

# The arguments that the model passes to each tool, and a part of the result that it must get.
CALLS = {
    "weather": ({"city": "Oslo"}, "21 C in Oslo"),
    "book": ({"guest": {"fullName": "Ann"}, "stay": {"arrival": "2030-01-01", "nights": 2}}, "Ann until 2030-01-03"),
    "Diary_note": ({"text": "rain", "key": "ann"}, "ann noted rain"),
    "stops": ({"route": {"city": "A", "onward": {"city": "B", "onward": {"city": "C"}}}}, "Qw=="),
}


def tools_of(request):
    return {tool["function"]["name"]: tool["function"] for tool in request["tools"]}


def results_of(request):
    return [message["content"] for message in request["messages"] if message["role"] == "tool"]


def call_each_tool(request):
    for name, tool in list(tools_of(request).items())[len(results_of(request)) :]:
        return name, {key: value for key, value in CALLS[name][0].items() if key in tool["parameters"]["properties"]}
    return "done"


def test_each_framework_calls_the_typed_and_discovered_remotes_of_each_api(tmp_path):
    command = [sys.executable, "-m", "tests.functions.introspection.agents_program"]
    with scripted_model(call_each_tool) as model, Program(command, home=tmp_path, more=model.variables) as program:
        exit_code, errors = program.wait()
    assert exit_code == 0, errors
    assert "Warning" not in errors

    last_requests = {request["messages"][0]["content"]: request for request in model.requests}
    assert len(last_requests) == 3 * 4 * 2
    for case, request in last_requests.items():
        tools = tools_of(request)
        assert len(tools) == (3 if case.endswith("typed") else 4), case
        assert "Look up the weather." in tools["weather"]["description"], case
        assert "The name of the city." in json.dumps(tools["weather"]), case
        assert tools["weather"]["parameters"]["properties"]["unit"]["enum"] == ["C", "F"], case
        assert list(tools["book"]["parameters"]["properties"]) == ["guest", "stay"], case
        assert "fullName" in json.dumps(tools["book"]), case
        for name, result in zip(tools, results_of(request), strict=True):
            assert CALLS[name][1] in result, case
