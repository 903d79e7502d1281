"""Real model clients and agent frameworks across ``kill -9``, including the recipes as the guide prints them."""

import base64
import json
import os
import re
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import zmesh
from examples.research_team.scripted_model import ScriptedModel
from tests.functions.jobs.wrappers.model_server import TOOL_TURNS, ThreeProtocols
from tests.support.frameworks import scripted_model
from tests.tools.programs import PATIENCE_S, ROOT, config_of, soon, start_node
from zmesh import JobState
from zmesh.testing import LocalMesh

pytestmark = [pytest.mark.system, pytest.mark.slow]
TURNS = 50
REFUSED = {
    *("openai stream", "openai stream=True", "openai raw response", "anthropic stream", "anthropic stream=True"),
    *("langchain astream", "agents run"),
}
# These substitutions give each recipe a system prompt that differs in every attempt.
WITH_TIMESTAMP = {
    "pydantic_ai": ("tools=tools", 'tools=tools, instructions=f"It is {datetime.now()}."'),
    "langgraph": (r"\), tools\)", '), tools, system_prompt=f"It is {datetime.now()}.")'),
    "openai_agents": ("model=model", 'model=model, instructions=f"It is {datetime.now()}."'),
}


@contextmanager
def worker_until_killed(home, model, module):
    with start_node(home, "--agent", module, more=model.variables) as worker:
        worker.event("banner")
        try:
            yield
        except BaseException as error:
            worker.__exit__()
            error.add_note(worker.wait()[1])
            raise


def state_at_rest(job):
    soon(lambda: job.status().state not in (JobState.QUEUED, JobState.RUNNING), f"{job} keeps running")
    return job.status().state


def test_each_way_to_call_a_model_survives_a_crash_or_is_refused_at_once(tmp_path):
    module = "tests.functions.jobs.wrappers.model_calls"
    ways = re.findall(r'^    "(.*?)": ', Path(__file__).with_name("model_calls.py").read_text(), re.MULTILINE)
    with scripted_model(lambda _: "unused", ThreeProtocols) as model, LocalMesh(config_of(tmp_path)) as mesh:
        with worker_until_killed(tmp_path, model, module):
            jobs = {way: mesh.remote("call_model").spawn(way=way) for way in ways}
            assert {way for way in ways if state_at_rest(jobs[way]) is not JobState.ASKING} == REFUSED
        for way in REFUSED:
            with pytest.raises(zmesh.HandlerFailed, match="cannot be serialized"):
                jobs.pop(way).result()
        paid = len(model.requests)
        with worker_until_killed(tmp_path, model, module):
            for way, job in jobs.items():
                job.answer(True)
                first, replayed = job.result(PATIENCE_S)
                # A new worker may have a generic class only without its type arguments.
                assert first.replace("[TypeVar]", "") == replayed.replace("[TypeVar]", ""), way
                if way.endswith(("parse", "structured", "run")):
                    assert "City(name='Oslo')" in replayed, way
                elif replayed.startswith("Notes"):
                    assert len(replayed.split(",")) == 2 * TOOL_TURNS, way
                else:
                    assert re.search(r"Message|Response", replayed) or way.endswith("debounced"), way
        assert len(model.requests) == paid


def arguments_with_pdf(framework, pdf):
    if framework == "pydantic_ai":
        return {"question": "Read this", "pdf": pdf}
    file = {"filename": "a.pdf", "file_data": f"data:application/pdf;base64,{base64.b64encode(pdf).decode()}"}
    part = {"type": "file", "file": file} if framework == "langgraph" else {"type": "input_file", **file}
    return {"messages": [{"role": "user", "content": [part]}]}


@pytest.mark.parametrize("framework", ["pydantic_ai", "langgraph", "openai_agents"])
def test_a_run_of_50_turns_with_a_pdf_an_approval_and_a_crash_makes_51_model_calls(tmp_path, framework):
    page = (ROOT / "docs/guides/agent-frameworks.md").read_text()
    for name, code in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    recipe = tmp_path / f"durable_{framework}.py"
    code, count = re.subn(*WITH_TIMESTAMP[framework], recipe.read_text())
    assert count == 1
    recipe.write_text(f"from datetime import datetime\n{code}")
    pdf = os.urandom(3_000_000)
    cities = []
    has_crashed = threading.Event()

    @zmesh.function
    def weather(city: str) -> str:
        cities.append(city)
        return "warm"

    def script(request):
        # This also frees the PDF, since the server keeps every request.
        assert "It is 20" in request["messages"].pop(0)["content"]
        assert len(json.dumps(request["messages"].pop(0))) > len(pdf)
        turn = len(request["messages"]) // 2 + 1
        if turn == TURNS:
            return "the second answer" if has_crashed.is_set() else "a first try STALL"
        return ("publish", {"text": "it"}) if turn == 20 else ("weather", {"city": str(turn)})

    class StallingModel(ScriptedModel):
        def setup(self):
            super().setup()
            self.wfile.write = self.write

        def write(self, data):
            if b"STALL" in data:
                has_crashed.wait(PATIENCE_S)
            with suppress(ConnectionError):
                self.connection.sendall(data)

    with scripted_model(script, StallingModel) as model, LocalMesh(config_of(tmp_path)) as mesh:
        mesh.serve(weather)
        with worker_until_killed(tmp_path, model, f"durable_{framework}"):
            job = mesh.remote("research").spawn(**arguments_with_pdf(framework, pdf))
            assert state_at_rest(job) is JobState.ASKING, job.status()
            job.answer(True)
            assert any(item.value == " try" for item in job.stream()), job.status()
        has_crashed.set()
        with worker_until_killed(tmp_path, model, f"durable_{framework}"):
            assert job.result(PATIENCE_S) == "the second answer"
        output = [item.value or list(item.supersedes) for item in job.stream()]
    superseded = [TURNS, TURNS + 1, TURNS + 2]
    assert output == ["Checking."] * (TURNS - 1) + ["a", " first", " try", superseded, "the", " second", " answer"]
    assert len(model.requests) == TURNS + 1
    assert cities == [str(turn) for turn in range(1, TURNS) if turn != 20]
