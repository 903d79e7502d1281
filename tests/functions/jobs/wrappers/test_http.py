"""The requests of a real httpx client as steps, in the simulator."""

import asyncio
import gzip
import itertools
import logging
import os
import re
import zlib
from contextlib import suppress

import httpx
import httpx2
import msgspec
import pytest

import zmesh
from tests.functions.jobs.test_attempts import stored
from tests.support.jobs import serving, until
from tests.support.meshes import simulated
from zmesh.functions.jobs.replay.errors import MAX_LARGE_ERROR_BYTES
from zmesh.node.network import node_of
from zmesh.testing import restart_after_every_step

pytestmark = pytest.mark.computes
URL = "http://127.0.0.1/secret?key=secret"
KEY = "sk-0123456789abcdef"
SSE = "text/event-stream"
AMAZON = "application/vnd.amazon.eventstream"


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


def client_of(answer, package=httpx, **options):
    return zmesh.step_transport(package.AsyncClient(transport=package.MockTransport(answer), **options))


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
    assert await job.result() == [[201, "x", "7", 1], [429, "y", "7", 1], [200, "3a\n3b\n3c\n", None, 0]]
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


@pytest.mark.parametrize("encoding", ["identity", "gzip"])
@simulated
async def test_a_client_that_cancels_its_read_after_the_last_event_keeps_the_reply(mesh, encoding):
    requests = []

    async def events(request):
        requests.append(request)
        gzipped = zlib.compressobj(wbits=31)
        for chunk in (b"data: a reply of some length\n\ndata: [DO", b"NE]\n", b"\n"):
            yield gzipped.compress(chunk) + gzipped.flush(zlib.Z_SYNC_FLUSH) if encoding == "gzip" else chunk
            await asyncio.sleep(0.01)
        await asyncio.Event().wait()

    headers = {"Content-Type": "text/event-stream", "Content-Encoding": encoding}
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
    assert len(requests) == 1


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


# -- the same as outside a job -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("package", [httpx, httpx2])
@simulated
async def test_neither_a_request_nor_its_compressed_response_is_changed(mesh, package):
    requests = []
    headers = {"Content-Encoding": "gzip", "zmesh-encrypted": "by the server"}

    def answer(request):
        requests.append((request.headers.raw, request.content))
        return package.Response(200, content=gzip.compress(b"hello", mtime=0), headers=headers)

    async def ask() -> list:
        response = await client_of(answer, package).post(URL, content="hi")
        return [response.text, dict(response.headers)]

    job = await spawn_with_restarts(mesh, ask)
    assert await job.result() == await ask()
    assert requests == [requests[0]] * 2
    assert [step.result for step in await job.steps()] == ["HTTP 200: hello"]


@pytest.mark.parametrize("kind", [AMAZON, "application/x-ndjson", "Text/Event-Stream"])
@simulated
async def test_each_kind_of_event_stream_arrives_live(mesh, kind):
    has_read = asyncio.Event()

    async def events():
        yield b"first"
        await has_read.wait()
        yield b" second"

    client = client_of(lambda _: httpx.Response(200, content=events(), headers={"Content-Type": kind}))

    async def ask() -> bytes:
        body = b""
        async with client.stream("GET", URL) as response:
            async for chunk in response.aiter_bytes():
                body += chunk
                has_read.set()
        return body

    assert await (await spawn_with_restarts(mesh, ask)).result(10) == b"first second"


@simulated
async def test_a_session_survives_redirects_challenges_and_restarts_without_a_second_login(mesh):
    paths = []

    def answer(request):
        paths.append(request.url.path)
        if request.url.path == "/home":
            return httpx.Response(200, text=request.headers["Cookie"])
        if "Authorization" not in request.headers:
            challenge = 'Digest realm="shop", nonce="1"'
            return httpx.Response(401, headers={"WWW-Authenticate": challenge, "Set-Cookie": "tries=1"})
        return httpx.Response(303, headers={"Location": "/home", "Set-Cookie": "session=2"})

    async def visit() -> list[str]:
        client = client_of(answer, follow_redirects=True)
        response = await client.post("http://127.0.0.1/enter", auth=httpx.DigestAuth("ada", "1234"))
        return sorted(response.text.split("; "))

    assert await (await spawn_with_restarts(mesh, visit)).result() == ["session=2", "tries=1"]
    assert paths == ["/enter", "/enter", "/home"]


# -- errors inside a stream --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "body", "requests"),
    [
        (SSE, b"event: error\r\ndata: overloaded\r\n\r\n", 2),
        (SSE, b'data: {"id": 1, "error": {"code": 502}}\n\ndata: [DONE]\n\n', 2),
        (SSE, b'data: {"type": "error", "code": "server_error"}\n\n', 2),
        (SSE, b'data: {"type": "response.failed", "response": {"error": {}}}\n\n', 2),
        ("application/x-ndjson", b'{"text": "a"}\n{"error": "out of memory"}\n', 2),
        (AMAZON, b"\x0d:message-type\x07\x00\x09exception{}", 2),
        (AMAZON, b"\x0d:message-type\x07\x00\x05event{}", 1),
        (SSE, b'data: {"error": null, "text": "event: error"}\n\ndata: ["error"]\n\ndata: "error\n\n', 1),
        ("application/x-ndjson", b'{"error": "in the first row"}\n{"row": 2}\n', 1),
        ("application/json", b'{"error": "a part of the result"}', 1),
    ],
)
@simulated
async def test_a_retry_asks_again_only_if_the_stream_has_reported_an_error(mesh, kind, body, requests):
    sent = []

    def answer(request):
        sent.append(request)
        headers = {"Content-Type": kind, "Content-Encoding": "gzip"}
        return httpx.Response(200, content=gzip.compress(body), headers=headers)

    @zmesh.function(durable=True, retries=1)
    async def ask() -> None:
        async with client_of(answer).stream("POST", URL) as response:
            async for _ in response.aiter_bytes():
                raise LookupError

    node = await serving(mesh, ask)
    with pytest.raises(zmesh.HandlerFailed, match="LookupError"):
        await (await node.remote(ask).spawn()).result()
    assert len(sent) == requests


@pytest.mark.parametrize("status", [200, 500])
@simulated
async def test_a_retry_asks_again_even_if_a_cleanup_step_has_followed_the_failure(mesh, status):
    failure = httpx.Response(status, text="event: error\n\n", headers={"Content-Type": SSE})
    responses = [failure, httpx.Response(200, text="ok")]
    client = client_of(lambda _: responses.pop(0))

    @zmesh.function(durable=True, retries=1)
    async def ask(context: zmesh.Context) -> None:
        try:
            async with client.stream("GET", URL) as response:
                async for line in response.aiter_lines():
                    if line != "ok" and response.is_success:
                        raise LookupError
            response.raise_for_status()
        finally:
            await context.step(str, "cleanup")

    node = await serving(mesh, ask)
    await (await node.remote(ask).spawn()).result()


@pytest.mark.parametrize("status", [200, 500])
@simulated
async def test_a_long_failure_that_the_job_handles_is_replayed_in_full(mesh, status):
    body = os.urandom(300_000) + b"\nevent: error\n\n"
    responses = [httpx.Response(status, content=body, headers={"Content-Type": SSE})]

    async def ask() -> bool:
        return (await client_of(lambda _: responses.pop()).get(URL)).content == body

    assert await (await spawn_with_restarts(mesh, ask)).result()


@pytest.mark.slow
@simulated
async def test_a_failure_that_is_too_long_to_record_blocks_the_replay(mesh):
    client = client_of(lambda _: httpx.Response(500, content=os.urandom(MAX_LARGE_ERROR_BYTES)))

    async def ask() -> None:
        await client.get(URL)

    with pytest.raises(zmesh.HandlerFailed, match="which could not be recorded"):
        await (await spawn_with_restarts(mesh, ask)).result()


# -- credentials -------------------------------------------------------------------------------------------------------


async def readable_bytes(node):
    """Return what the store has of all jobs, together with the content of each zlib stream in it."""
    data = b"".join(entry.value for entry in await stored(node, ""))
    for start in re.finditer(rb"x\x9c", data):
        with suppress(zlib.error):
            data += zlib.decompressobj().decompress(data[start.start() :])
    return data


@pytest.mark.parametrize(
    ("status", "response"),
    [
        (200, {"json": {"access_token": KEY}}),
        (201, {"json": {"id": 1, "key": KEY}}),
        (302, {"headers": {"Location": f"/me?appid={KEY}"}}),
        (200, {"content": gzip.compress(f"token={KEY}".encode()), "headers": {"Content-Encoding": "gzip"}}),
        (200, {"headers": {"Set-Cookie": f"id={KEY}"}}),
        (403, {"headers": {"Set-Cookie": f"id={KEY}"}}),
        (403, {"headers": {"X-Auth-Token": KEY}}),
    ],
)
@simulated
async def test_a_granted_credential_is_replayed_but_cannot_be_read_in_the_store(mesh, status, response):
    responses = [httpx.Response(status, **response)]

    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context) -> bool:
        granted = await client_of(lambda _: responses.pop()).get(URL)
        await context.input("Continue?")
        return KEY in f"{granted.text} {granted.headers.raw}" and "zmesh" not in str(granted.headers)

    node = await mesh.node("worker")
    await node.serve(ask, middleware=[restart_after_every_step])
    job = await node.remote(ask).spawn()
    await until(job, zmesh.JobState.ASKING)
    data = await readable_bytes(node)
    assert KEY.encode() not in data
    # A failure that is encrypted as a whole is stored with this class.
    assert (b"EncryptedFailure" in data) == ("X-Auth-Token" in response.get("headers", ()))
    await job.answer("yes")
    assert await job.result()


class Rejected(Exception):
    def __init__(self, url):
        self.url = url

    def __str__(self):
        return f"{self.url} is rejected"


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("failure", ["header", "status", "echo", "own"])
@simulated
async def test_a_sent_credential_appears_in_no_error_traceback_or_log(mesh, caplog, failure, is_in_step):
    caplog.set_level(logging.DEBUG, "httpx")
    caplog.set_level(logging.DEBUG, "httpcore")

    def answer(request):
        logging.getLogger("httpcore.http11").debug("Set-Cookie: id=%s", KEY[::-1])
        if failure == "header":
            raise httpx.LocalProtocolError(f"Illegal header value {KEY!r}") from ValueError(KEY.encode())
        return httpx.Response(401, text=f"{KEY} is wrong")

    async def request() -> None:
        response = await client_of(answer).get("http://127.0.0.1", params={"api_key": KEY})
        if failure == "status":
            response.raise_for_status()
        raise Rejected(str(response.url)) if failure == "own" else LookupError(response.text)

    @zmesh.function(durable=True, raises=Rejected)
    async def ask(context: zmesh.Context) -> None:
        await (context.step(request) if is_in_step else request())

    node = await serving(mesh, ask)
    job = await node.remote(ask).spawn()
    status = await until(job, zmesh.JobState.FAILED)
    assert "*" * len(KEY) in status.error_text
    data = await readable_bytes(node)
    assert KEY.encode() not in data
    assert KEY[::-1].encode() not in data
    assert not any(KEY in caplog.handler.format(each) for each in caplog.records if each.name == "zmesh.jobs")


@pytest.mark.parametrize("name", ["invoice-2026-000017.pdf", KEY])
@simulated
async def test_a_job_gets_the_exception_of_its_step_unchanged_also_on_replay(mesh, name):
    seen = []

    async def fetch() -> None:
        await client_of(lambda _: httpx.Response(404)).get("http://127.0.0.1", params={"key": name})
        raise KeyError(name)

    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context) -> None:
        try:
            await context.step(fetch)
        except KeyError as error:
            seen.append(error.args[0])
            await context.input("Continue?")
            raise

    node = await mesh.node("worker")
    worker = await node.serve(ask)
    job = await node.remote(ask).spawn()
    await until(job, zmesh.JobState.ASKING)
    await worker.close()
    await node.serve(ask)
    await job.answer("yes")
    status = await until(job, zmesh.JobState.FAILED)
    assert seen == [name, name]
    assert status.error_text == repr(name.replace(KEY, "*" * len(KEY)))
    assert KEY.encode() not in await readable_bytes(node)


@pytest.mark.parametrize(
    ("sent", "status", "response"),
    [
        ({}, 302, {"headers": {"Location": f"/me?token={KEY}"}}),
        ({}, 201, {"content": gzip.compress(f'{{"key":"{KEY}"}}'.encode()), "headers": {"Content-Encoding": "gzip"}}),
        ({"json": {"api_key": KEY}}, 401, {"text": f"{KEY} is wrong"}),
    ],
)
@simulated
async def test_a_credential_of_a_body_or_a_replayed_response_is_masked(mesh, sent, status, response):
    client = client_of(lambda _: httpx.Response(status, **response))

    async def ask() -> None:
        reply = await client.post("http://127.0.0.1", **sent)
        if reply.is_redirect:
            reply.raise_for_status()
        raise LookupError(reply.text)

    job = await spawn_with_restarts(mesh, ask)
    assert "*" * len(KEY) in (await until(job, zmesh.JobState.FAILED)).error_text
    assert KEY not in repr([await job.steps(), await job.attempts()])


@simulated
async def test_neither_the_timeline_nor_the_warning_of_a_retry_shows_a_granted_token(mesh, caplog):
    failures = [LookupError(KEY)]

    async def log_in() -> str:
        response = await client_of(lambda _: httpx.Response(200, json={"token": KEY})).get(URL)
        if failures:
            raise failures.pop()
        return response.json()["token"]

    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context) -> bool:
        return await context.step_with(retries=1)(log_in) == KEY

    node = await serving(mesh, ask)
    job = await node.remote(ask).spawn()
    assert await job.result()
    assert (await job.steps())[-1].result == repr("*" * len(KEY))
    assert f"will be retried: LookupError('{'*' * len(KEY)}')" in caplog.text


@simulated
async def test_a_job_that_catches_the_error_of_a_request_gets_no_credential(mesh):
    def refuse(request):
        raise httpx.LocalProtocolError(f"Illegal header value {request.headers['X-Key']}")

    @zmesh.function(durable=True)
    async def ask() -> str:
        try:
            return (await client_of(refuse).get(URL, headers={"X-Key": KEY})).text
        except httpx.LocalProtocolError as error:
            return str(error)

    node = await serving(mesh, ask)
    assert await (await node.remote(ask).spawn()).result() == f"Illegal header value {'*' * len(KEY)}"


@simulated
async def test_a_response_that_was_encrypted_in_another_mesh_blocks_the_job(mesh):
    client = client_of(lambda _: httpx.Response(200, json={"token": KEY}))

    @zmesh.function(durable=True)
    async def ask(context: zmesh.Context) -> None:
        await client.get(URL)
        await context.input("Continue?")

    node = await mesh.node("worker")
    worker = await node.serve(ask)
    job = await node.remote(ask).spawn()
    await until(job, zmesh.JobState.ASKING)
    await worker.close()
    home = node_of(node).home
    home.identity = msgspec.structs.replace(home.identity, gate_secret=b"other")
    await node.serve(ask)
    status = await until(job, zmesh.JobState.BLOCKED)
    assert "cannot decrypt the response of 127.0.0.1: the data was encrypted in another mesh" in status.obstacle


@simulated
async def test_outside_a_job_the_transport_changes_nothing(mesh):
    async with Server(200).client as client:
        assert (await client.get(URL)).cookies["a"] == "b"


@pytest.mark.parametrize("transport", [httpx.BaseTransport(), httpx.AsyncHTTPTransport, httpx.AsyncClient, None])
def test_only_an_async_transport_is_accepted(transport):
    with pytest.raises(zmesh.UsageError, match="takes an async transport"):
        zmesh.step_transport(transport)
