"""The requests of a real httpx client as steps, in the simulator."""

import asyncio
import itertools
import os
from contextlib import suppress

import httpx
import httpx2
import pytest

import zmesh
from tests.functions.jobs.test_jobs import until
from tests.support.meshes import simulated
from zmesh.testing import restart_after_every_step

pytestmark = pytest.mark.computes
URL = "http://127.0.0.1/secret?key=secret"


class Server:
    """Answers each request with the next of its replies, and then with a stream of one event per second."""

    def __init__(self, *replies, package=httpx):
        self.requests = 0
        self.client = package.AsyncClient(transport=zmesh.step_transport(package.MockTransport(self._answer)))
        self._replies = list(replies)
        self._package = package

    async def _answer(self, request):
        self.requests += 1
        reply = self._replies.pop(0) if self._replies else None
        if isinstance(reply, int):
            return self._package.Response(reply, content=request.content, headers={"Set-Cookie": "a=b", "X-Id": "7"})
        if isinstance(reply, httpx.ConnectError):
            raise reply
        events = self._events(self.requests, reply)
        return self._package.Response(200, content=events, headers={"Content-Type": "text/event-stream; charset=utf-8"})

    async def _events(self, number, error):
        for letter in "abc":
            yield f"{number}{letter}\n".encode()
            await asyncio.sleep(1)
            if error:
                raise error


async def spawn_with_restarts(mesh, function):
    node = await mesh.node("worker")
    await node.serve(zmesh.function(durable=True)(function), middleware=[restart_after_every_step])
    return await node.remote(function).spawn()


@pytest.mark.parametrize("package", [httpx, httpx2])
@simulated
async def test_a_replay_gets_the_recorded_responses(mesh, package):
    server = Server(201, 429, package=package)

    async def ask() -> list:
        responses = [await server.client.post(URL, content=text) for text in "xyz"]
        return [[each.status_code, each.text, each.headers.get("x-id"), len(each.cookies)] for each in responses]

    job = await spawn_with_restarts(mesh, ask)
    assert await job.result() == [[201, "x", "7", 0], [429, "y", "7", 0], [200, "3a\n3b\n3c\n", None, 0]]
    assert (server.requests, (await job.status()).starts) == (3, 4)
    first, _ = await job.steps()
    assert (first.name, first.result) == ("POST 127.0.0.1", "HTTP 201: x")


@pytest.mark.parametrize("failure", [500, httpx.ConnectError("refused"), httpx.ReadError("reset")], ids=repr)
@simulated
async def test_a_retry_of_the_job_repeats_only_the_failed_request(mesh, failure):
    server = Server(200, failure)

    async def ask() -> str:
        await server.client.get(URL)
        return (await server.client.post(URL, content=os.urandom(50_000))).raise_for_status().text

    job = await spawn_with_restarts(mesh, ask)
    with pytest.raises(zmesh.HandlerFailed, match="HTTPStatusError" if failure == 500 else type(failure).__name__):
        await job.result()
    await job.retry()
    assert await job.result() == "3a\n3b\n3c\n"


@simulated
async def test_a_stream_is_live_and_is_recorded_as_far_as_it_was_read(mesh):
    server = Server()
    seen = []

    async def ask() -> None:
        async with server.client.stream("GET", URL) as response:
            lines = response.aiter_lines()
            seen.append(await anext(lines))
            if len(seen) > 1:
                seen.append([line async for line in lines])

    await (await spawn_with_restarts(mesh, ask)).result()
    assert (seen, server.requests) == (["1a", "1a", []], 1)


@pytest.mark.parametrize("pause_s", [0, 5])
@simulated
async def test_a_request_that_has_timed_out_is_not_sent_again(mesh, pause_s):
    server = Server()

    async def ask() -> str:
        try:
            async with asyncio.timeout(1.5), server.client.stream("GET", URL) as response:
                await asyncio.sleep(pause_s)
                return (await response.aread()).decode()
        except TimeoutError:
            return (await server.client.get(URL)).text

    assert await (await spawn_with_restarts(mesh, ask)).result() == "2a\n2b\n2c\n"
    assert server.requests == 2


@simulated
async def test_a_client_that_cancels_its_read_after_the_last_event_keeps_the_reply(mesh):
    requests = []

    async def events(request):
        requests.append(request.headers["Accept-Encoding"])
        for chunk in (b"data: a reply of some length\n\ndata: [DO", b"NE]\n", b"\n"):
            yield chunk
            await asyncio.sleep(0.01)
        await asyncio.Event().wait()

    headers = {"Content-Type": "text/event-stream"}
    transport = httpx.MockTransport(lambda request: httpx.Response(200, content=events(request), headers=headers))

    async def ask(context: zmesh.Context) -> str:
        text = ""
        async with httpx.AsyncClient(transport=zmesh.step_transport(transport)).stream("GET", URL) as response:
            chunks = response.aiter_text()
            while not text.endswith("[DONE]\n\n"):
                text += await anext(chunks)
            with suppress(TimeoutError):
                async with asyncio.timeout(0.05):
                    await anext(chunks, None)
        return await context.step(str, text)

    assert await (await spawn_with_restarts(mesh, ask)).result(1) == "data: a reply of some length\n\ndata: [DONE]\n\n"
    assert requests == ["identity"]


@simulated
async def test_concurrent_requests_get_their_own_responses_in_any_order(mesh):
    server = Server(200, 200, 200)
    texts = ["x", "y", "z"]

    async def ask() -> bool:
        texts.reverse()
        responses = await asyncio.gather(*(server.client.post(URL, content=text) for text in texts))
        return [each.text for each in responses] == texts

    assert await (await spawn_with_restarts(mesh, ask)).result()
    assert server.requests == 3


@simulated
async def test_a_timestamp_in_every_request_delays_the_replay_only_once(mesh):
    server = Server(*[200] * 20)
    clock = itertools.count()

    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context) -> list[int]:
        texts = []
        for _ in range(20):
            # A task that waits for an event might be waiting for I/O, so the replay gives it time.
            is_done = asyncio.Event()
            task = asyncio.create_task(server.client.post(URL, content=str(next(clock))))
            task.add_done_callback(lambda _, is_done=is_done: is_done.set())
            await is_done.wait()
            texts.append(int(task.result().text))
        await context.input("Continue?")
        return texts

    node = await mesh.node("worker")
    worker = await node.serve(ask)
    job = await node.remote(ask).spawn()
    await until(job, zmesh.JobState.ASKING)
    await worker.close()
    await node.serve(ask)
    await job.answer("yes")
    assert await job.result(10) == list(range(20))


@simulated
async def test_outside_a_job_the_transport_changes_nothing(mesh):
    async with Server(200).client as client:
        assert (await client.get(URL)).cookies["a"] == "b"


@pytest.mark.parametrize("transport", [httpx.BaseTransport(), httpx.AsyncHTTPTransport, None])
def test_only_an_async_transport_is_accepted(transport):
    with pytest.raises(zmesh.UsageError, match="takes an async transport"):
        zmesh.step_transport(transport)
