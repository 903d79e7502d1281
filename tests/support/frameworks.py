"""Runs programs that use real agent frameworks against a scripted model on the loopback interface.

``make frameworks`` installs the frameworks into a folder of their own. Only child processes import them.
"""

import os
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import ThreadingHTTPServer

import pytest

from examples.research_team.scripted_model import ScriptedModel
from tests.tools.programs import ROOT

FRAMEWORKS = ROOT / "build/frameworks"
NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "PYDANTIC_AI_NO_BANNER": "1",
    "PYDANTIC_AI_NO_VERSION_CHECK": "1",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "LANGSMITH_TRACING": "false",
    "LANGSMITH_TRACING_V2": "false",
    "LANGCHAIN_TRACING_V2": "false",
}


@dataclass
class RunningModel:
    variables: dict[str, str]
    """The environment of a program that imports the frameworks and calls this model."""

    requests: list[dict]
    """The body of each request so far."""


def framework_variables():
    """The environment of a program that imports the frameworks, and has a model of its own."""
    if not (FRAMEWORKS / ".installed").exists():
        (pytest.fail if os.environ.get("CI") else pytest.skip)("run 'make frameworks' to install the agent frameworks")
    return {"PYTHONPATH": f"{ROOT}{os.pathsep}{FRAMEWORKS}", "no_proxy": "127.0.0.1"} | NO_TELEMETRY


@contextmanager
def scripted_model(script=None, base=ScriptedModel):
    """Serve chat completions. A test that uses this needs the marker ``system``.

    ``script(request)`` returns a string, a tool call as ``(name, arguments)``, or None for the example's own reply.
    It runs in the thread of its request, so it may block. ``base`` handles the HTTP requests.
    """
    variables = framework_variables()
    requests = []

    class Handler(base):
        token_interval_s = 0

        def reply(self, request):
            requests.append(request)
            return (script and script(request)) or super().reply(request)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        variables |= {
            "OPENAI_BASE_URL": f"{url}/v1",
            "OPENAI_API_BASE": f"{url}/v1",
            "OPENAI_API_KEY": "unused",
            "ANTHROPIC_BASE_URL": url,
            "ANTHROPIC_API_KEY": "unused",
        }
        thread = threading.Thread(target=server.serve_forever, args=[0.05])
        thread.start()
        try:
            yield RunningModel(variables, requests)
        finally:
            server.shutdown()
            thread.join()
