"""``zmesh mcp``: assistants on two machines talk through the mesh, and nothing is lost when one of them is killed."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import pytest

import zmesh.gateway.mcp.assistant
from tests.gateway.support.shop import label
from tests.tools.programs import (
    PATIENCE_S,
    Program,
    command,
    config_of,
    environment,
    node_here,
    run_here,
    run_via_node,
    slow,
    soon,
)
from zmesh.testing import Place, Simulation
from zmesh.tools.commands.mcp import StdioServer


class Assistant:
    """Starts ``zmesh mcp`` as an assistant does, and speaks to it by hand."""

    def __init__(self, home: Path, name: str) -> None:
        self._process = subprocess.Popen(
            command("zmesh", "mcp", "--as", name),
            env=environment(home),
            cwd=home,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.requests = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        """The assistant ends."""
        if self._process.poll() is None:
            assert self._process.stdin is not None
            self._process.stdin.close()
            assert self._process.wait(PATIENCE_S) == 0
        assert self._process.stdout is not None
        self._process.stdout.close()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait(PATIENCE_S)
        assert self._process.stdin is not None
        self._process.stdin.close()

    def say(self, message: dict[str, object]) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"jsonrpc": "2.0", **message}) + "\n")
        self._process.stdin.flush()

    def begin(self, method: str, **params: object) -> int:
        self.requests += 1
        self.say({"id": self.requests, "method": method, "params": params})
        return self.requests

    def hear(self, request: int) -> dict[str, Any]:
        """The answer to this request."""
        assert self._process.stdout is not None
        while True:
            message: dict[str, Any] = json.loads(self._process.stdout.readline())
            if message.get("id") == request:
                return message

    def use(self, tool: str, **arguments: object) -> Any:
        """What a tool says."""
        result = self.hear(self.begin("tools/call", name=tool, arguments=arguments))["result"]
        assert not result["isError"], result
        return json.loads(result["content"][0]["text"])["result"]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[tuple[Path, Path]]:
    """The homes of two machines of one mesh, on each of which a node runs."""
    desk, lamp = tmp_path / "desk", tmp_path / "lamp"
    with (
        node_here(desk, "--name", "desk") as first,
        node_here(lamp, "--join", first.invite(), "--name", "lamp") as second,
    ):
        for node in (first, second):
            node.event("agent_added")  # of the other one
        yield desk, lamp


@pytest.mark.slow
@pytest.mark.parametrize("version", ["legacy", "auto", "2026-07-28"])
def test_the_protocol_s_own_client_is_satisfied(machines: tuple[Path, Path], version: str) -> None:
    mcp = pytest.importorskip("mcp")
    program, *arguments = command("zmesh", "mcp")
    home = machines[0]
    told: list[str | None] = []
    # The server cannot join while this has its name, so the first call comes before it has joined.
    namesake = zmesh.AgentNetwork(config_of(home, node_id="desk/assistant"))

    async def on_progress(progress: float, total: float | None, text: str | None) -> None:
        told.append(text)
        await namesake.leave_network()

    async def steps() -> None:
        server = mcp.StdioServerParameters(command=program, args=arguments, env=environment(home), cwd=str(home))
        async with asyncio.timeout(PATIENCE_S), namesake, mcp.Client(server, mode=version) as client:
            assert (client.protocol_version == "2026-07-28") is (version != "legacy")
            assert {"who", "ask", "send", "read"} <= {tool.name for tool in (await client.list_tools()).tools}
            answer = await client.call_tool("ask", {"to": "echo", "text": "hi"}, progress_callback=on_progress)
            assert json.loads(answer.content[0].text) == {"result": "hi"}
            refused = await client.call_tool("ask", {"to": "nobody", "text": "hi", "timeout_s": 1})
            assert refused.is_error
            assert "nobody" in refused.content[0].text

    asyncio.run(steps())
    assert told == ["joining the mesh"]


def test_messages_come_again_if_the_assistant_gives_up_while_they_are_written() -> None:
    answers: list[Any] = []

    async def talk(place: Place) -> None:
        async with place.network as network:
            assistant = zmesh.gateway.mcp.assistant.Assistant("ada")
            ada = await assistant.register(network)
            await (await network.register_agent(7)).send(ada.agent_id, b"are you there?")

            def write(answer: dict[str, Any]) -> None:
                answers.append(json.loads(answer["result"]["content"][0]["text"])["result"])
                if len(answers) == 1:  # the cancellation is there before the task that writes has ended
                    requests.receive(b'{"method": "notifications/cancelled", "params": {"requestId": 1}}')

            requests = StdioServer(assistant, write)
            for number in (1, 2):
                call = {"name": "read", "arguments": {"wait_s": 5}}
                requests.receive(json.dumps({"id": number, "method": "tools/call", "params": call}).encode())
                await requests.finish()

    with contextlib.closing(Simulation(0)) as simulation:
        simulation.start("desk", talk)
        simulation.world.run_for(30.0)
    assert [[message["text"] for message in answer] for answer in answers] == [["are you there?"]] * 2


@pytest.mark.slow
def test_an_assistant_without_a_mesh_learns_how_to_join_one(tmp_path: Path) -> None:
    with Assistant(tmp_path, "ada") as ada:
        answer = ada.hear(ada.begin("tools/call", name="who", arguments={}))["result"]
        assert "zmesh-node" in json.loads(answer["content"][0]["text"])["note"]


@pytest.mark.slow
def test_an_assistant_learns_when_a_message_to_an_unknown_id_arrives_and_how_to_drop_it(tmp_path: Path) -> None:
    with Assistant(tmp_path, "ada") as ada:
        told = ada.use("send", to="12345", text="hello")
    assert told.startswith("no agent with the id 12345 is currently known")
    assert "only when that agent and your own 'zmesh mcp' are running at the same time" in told
    (purge,) = re.findall(r"'zmesh (dead-letters .*?)'", told)
    assert run_here("zmesh", *purge.split(), home=tmp_path).stdout == b"1 purged\n"


def test_two_assistants_talk(machines: tuple[Path, Path]) -> None:
    with Assistant(machines[0], "ada") as ada, Assistant(machines[1], "bob") as bob:
        assert {"desk", "lamp"} <= {agent["on"] for agent in bob.use("who")}  # also in its first call
        soon(lambda: "bob" in [name for agent in ada.use("who") for name in agent["can"]], "bob is not seen")
        ada.use("send", to="bob", text="are you there?")
        (message,) = bob.use("read", wait_s=PATIENCE_S)
        assert message["text"] == "are you there?"
        bob.say({"method": "notifications/cancelled", "params": {"requestId": bob.requests}})  # it was too late
        assert bob.use("read", wait_s=PATIENCE_S) == [message]
        question = ada.begin("tools/call", name="ask", arguments={"to": "bob", "text": "what is 6 * 7?"})
        (message,) = bob.use("read", wait_s=PATIENCE_S)
        assert (message["text"], message["answer_within_s"] > 0) == ("what is 6 * 7?", True)
        bob.use("answer", message=message["message"], text="42")
        assert json.loads(ada.hear(question)["result"]["content"][0]["text"]) == {"result": "42"}
        too_late = bob.hear(bob.begin("tools/call", name="answer", arguments={"message": 99, "text": "?"}))
        assert too_late["result"]["isError"]


@pytest.mark.slow
def test_a_message_survives_the_death_of_whoever_was_reading_it(machines: tuple[Path, Path]) -> None:
    with Assistant(machines[0], "eve") as eve:
        with Assistant(machines[1], "fay") as fay:
            (own,) = [agent for agent in fay.use("who") if agent.get("you")]
            soon(lambda: own["id"] in [agent["id"] for agent in eve.use("who")], "fay is not seen")
            eve.use("send", to="fay", text="first")
            assert [message["text"] for message in fay.use("read", wait_s=PATIENCE_S)] == ["first"]
            fay.kill()  # it has not asked for the next message: nobody knows whether it has done anything with this one
        eve.use("send", to=str(own["id"]), text="second")  # while fay is away
        with Assistant(machines[1], "fay") as fay:
            heard: list[str] = []
            while len(heard) < 2:
                heard += [message["text"] for message in fay.use("read", wait_s=PATIENCE_S)]
            assert heard == ["first", "second"]


@pytest.mark.slow
def test_an_answer_from_before_a_restart_does_not_reach_a_new_request(machines: tuple[Path, Path]) -> None:
    def ask_itself(kim: Assistant, text: str) -> tuple[int, int]:
        """The id of the open call, and the number of its message."""
        kim.use("keys")
        question = kim.begin("tools/call", name="ask", arguments={"to": "kim", "text": text})
        (message,) = kim.use("read", wait_s=PATIENCE_S)
        return question, message["message"]

    with Assistant(machines[0], "kim") as kim:
        _, before = ask_itself(kim, "may I delete tmp?")
        kim.kill()
    with Assistant(machines[0], "kim") as kim:
        question, after = ask_itself(kim, "may I delete prod?")
        assert before < after < 2**53  # 'seen' compares them, and JavaScript must hold them
        stale = kim.hear(kim.begin("tools/call", name="answer", arguments={"message": before, "text": "yes"}))["result"]
        assert (stale["isError"], "from before a restart" in stale["content"][0]["text"]) == (True, True)
        kim.begin("tools/call", name="answer", arguments={"message": after, "text": "no"})
        assert json.loads(kim.hear(question)["result"]["content"][0]["text"]) == {"result": "no"}


@pytest.mark.slow
def test_a_request_that_is_given_up_is_not_answered_and_others_are(machines: tuple[Path, Path]) -> None:
    with Assistant(machines[0], "gus") as gus:
        waiting = gus.begin("tools/call", name="read", arguments={"wait_s": 600})
        gus.say({"method": "notifications/cancelled", "params": {"requestId": waiting}})
        assert gus.use("ask", to="echo", text="still there?") == "still there?"


@pytest.mark.slow
def test_an_assistant_that_is_restarted_takes_over_from_the_process_before(machines: tuple[Path, Path]) -> None:
    with Assistant(machines[0], "joe") as before:
        before.use("read")
        before.begin("tools/call", name="read", arguments={"wait_s": 600})  # so it takes a moment to end
        with Assistant(machines[0], "joe") as after:
            before.end()
            read = {"name": "read", "arguments": {}}
            soon(lambda: not after.hear(after.begin("tools/call", **read))["result"]["isError"], "it does not join")


def test_what_is_no_request_of_the_protocol_gets_its_error(tmp_path: Path) -> None:
    with Assistant(tmp_path, "hal") as hal:
        for method, params, code in (
            ("tools/shout", {}, -32601),
            ("tools/call", {"name": 5}, -32602),
            ("ping", {"_meta": {"io.modelcontextprotocol/protocolVersion": "1"}}, -32022),
        ):
            assert hal.hear(hal.begin(method, **params))["error"]["code"] == code


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_requests_from_a_pipe_are_answered(machines: tuple[Path, Path], *, is_read: bool) -> None:
    """As people try a server: nothing more comes, and the answers are still wanted. Or nobody reads them."""
    called = {"method": "tools/call", "params": {"name": "who", "arguments": {}}}
    asked = [{"id": 1, "method": "tools/list"}, {"id": 2, **called}]
    reader, writer = os.pipe()
    if not is_read:
        os.close(reader)
    with open(writer, "wb") as output:
        ended = subprocess.run(
            command("zmesh", "mcp", "--as", "ivy"),
            env=environment(machines[0]),
            input="\r\n\r\n".join(map(json.dumps, asked)).encode("utf-8-sig"),  # as Windows pipes it
            stdout=output,
            stderr=subprocess.PIPE,
            check=False,
            timeout=PATIENCE_S,
        )
    assert (ended.returncode, ended.stderr) == (0, b"")
    if is_read:
        with open(reader, "rb") as answers:
            assert [json.loads(line)["id"] for line in answers] == [1, 2]


@pytest.mark.parametrize("number", [*slow(signal.SIGINT), signal.SIGTERM])
def test_a_signal_ends_it_well(number: signal.Signals, tmp_path: Path) -> None:
    """Some assistants end their servers so, and people who have started it in a terminal."""
    with Program(command("zmesh", "mcp"), home=tmp_path) as server:
        server.write('{"jsonrpc": "2.0", "id": 1, "method": "ping"}')
        server.expect(lambda answer: answer["id"] == 1)
        server.signal(number)
        assert server.wait() == (130, "")


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["--nmae", "x"], "unknown argument '--nmae'"),
        (["--as", "j\xf6rg"], "--as: invalid assistant name 'jörg'"),
        (["--as", "123"], "it would be mistaken for an agent id"),
        (["--group", "team.>", "--group", "a..b"], "--group: invalid group name 'a..b'"),
    ],
)
def test_wrong_settings_are_said_at_once(tmp_path: Path, arguments: list[str], told: str) -> None:
    ended = run_via_node("mcp", *arguments, home=tmp_path)
    assert (ended.returncode, ended.stdout) == (2, b"")
    assert told in ended.stderr.decode()


@pytest.mark.slow
def test_the_log_has_no_warnings_of_libraries_unless_somebody_wants_them(tmp_path: Path) -> None:
    code = """
import logging, sys
from zmesh.tools.commands import mcp as assistant
async def serve(*_, **__):
    logger = logging.getLogger("zeroconf")
    logger.setLevel("WARNING")  # as zeroconf does
    logger.warning("no route")
assistant._serve = serve
sys.exit(assistant.main(sys.argv[1:]))
"""
    for options, is_logged in (([], False), (["--log-level", "warning"], True)):
        ended = subprocess.run(
            [sys.executable, "-c", code, *options],
            env=environment(tmp_path),
            capture_output=True,
            check=True,
            timeout=PATIENCE_S,
        )
        assert (b"no route" in ended.stderr) is is_logged


@pytest.mark.slow
def test_the_protocol_s_own_client_calls_a_function_of_another_process(machines: tuple[Path, Path]) -> None:
    mcp = pytest.importorskip("mcp")
    program, *arguments = command("zmesh", "mcp", "--as", "buyer", "--functions", "lab*, missing")
    home = machines[0]

    async def steps() -> None:
        server = mcp.StdioServerParameters(command=program, args=arguments, env=environment(home), cwd=str(home))
        async with (
            asyncio.timeout(PATIENCE_S),
            zmesh.AgentNetwork(config_of(home, node_id="desk/shop")) as shop,
            mcp.Client(server) as client,
            client.listen(tools_list_changed=True) as changes,
        ):
            assert "label" not in {tool.name for tool in (await client.list_tools()).tools}
            await shop.serve(label)
            await anext(changes)
            assert (await client.call_tool("label", {"name": "yes"})).structured_content["name"] == "yes"

    asyncio.run(steps())


@pytest.mark.slow
def test_without_builtin_tools_only_the_chosen_functions_are_offered(tmp_path: Path) -> None:
    mcp = pytest.importorskip("mcp")
    program, *arguments = command("zmesh", "mcp", "--functions", "read,report", "--no-builtin-tools")

    @zmesh.function(durable=True)
    async def report() -> str:
        return "written"

    async def steps() -> None:
        server = mcp.StdioServerParameters(command=program, args=arguments, env=environment(tmp_path))
        async with asyncio.timeout(PATIENCE_S), zmesh.AgentNetwork(config_of(tmp_path, node_id="desk")) as shop:
            await shop.serve(label)
            sender = await shop.serve(label, name="read")
            async with mcp.Client(server) as client:
                assert client.instructions is None
                assert [tool.name for tool in (await client.list_tools()).tools] == ["read"]
                assert (await client.call_tool("read", {"name": "yes"})).structured_content["name"] == "yes"
                with pytest.raises(mcp.MCPError, match=r"unknown tool 'call'; available: read$"):
                    await client.call_tool("call", {"name": "label", "arguments": {"name": "no"}})

                async with client.listen(tools_list_changed=True) as changes:
                    await client.list_tools()
                    await shop.serve(report)
                    await anext(changes)
                assert [tool.name for tool in (await client.list_tools()).tools] == ["read", "report", "job"]
                job_id = (await client.call_tool("report", {})).structured_content["job"]
                assert "written" in (await client.call_tool("job", {"job": job_id, "wait_s": 60})).content[0].text

                (assistant,) = [agent for agent in shop.registry.agents() if agent.metadata.get("kind") == "assistant"]
                assert not assistant.capabilities
                with pytest.raises(zmesh.HandlerFailed, match="reads no messages"):
                    await sender.request(assistant.agent_id, b"hello")

    asyncio.run(steps())


@pytest.mark.parametrize(
    ("options", "remedy"), [([], b"choose some with --functions"), (["--functions=a", "--group=b"], b"remove either")]
)
def test_no_builtin_tools_needs_functions_and_excludes_groups(
    tmp_path: Path, options: list[str], remedy: bytes
) -> None:
    ended = run_here("zmesh", "mcp", "--no-builtin-tools", *options, home=tmp_path)
    assert ended.returncode == 2
    assert remedy in ended.stderr
