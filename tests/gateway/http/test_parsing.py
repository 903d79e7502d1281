"""What the gateway's HTTP server makes of the bytes on a connection."""

import asyncio
import contextlib
import re
from collections.abc import Iterator

import pytest

import zmesh
from tests.gateway.support.gateways import gateway, new_token
from tests.support.calls import counting_calls
from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.gateway.http.parsing import MAX_HEADER_BYTES, SLICE_BYTES

CLOSE = b"Connection: close\r\n"
HEALTH = b"GET /health HTTP/1.1\r\nHost: desk\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n"


class Server:
    """A gateway whose agent 7 answers in upper case."""

    def __init__(self, network, port):
        self.network = network
        self.port = port
        self.authorization = b"Authorization: Bearer %b\r\n" % new_token(network).encode()

    def head(self, headers, path=b"/v1/request/7"):
        return b"POST %b HTTP/1.1\r\nHost: desk\r\n%b%b\r\n" % (path, self.authorization, headers)

    def post(self, body, headers=b"", path=b"/v1/request/7"):
        return self.head(headers + b"Content-Length: %d\r\n" % len(body), path) + body

    @contextlib.asynccontextmanager
    async def connection(self, sent):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(sent)
        try:
            async with asyncio.timeout(PATIENCE_S):
                yield reader
        finally:
            writer.transport.abort()

    async def answer_to(self, sent):
        """All that the gateway sends until it closes the connection. Unread data makes that a reset."""
        received = b""
        async with self.connection(sent) as reader:
            with contextlib.suppress(ConnectionError):
                while data := await reader.read(65536):
                    received += data
        return received


@contextlib.asynccontextmanager
async def serving(home):
    async with gateway(home) as (network, client), client.get("/health") as answer:
        await network.register_agent(7, handler=lambda message: message.payload.upper())
        yield Server(network, answer.url.port)


def statuses(received):
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d{3}) ", received)]


@in_loop
async def test_headers_and_trailers_have_a_limit_but_a_body_has_another(tmp_path, monkeypatch):
    monkeypatch.setattr("zmesh.gateway.server.HEADER_TIMEOUT_S", 2 * PATIENCE_S)
    async with serving(tmp_path) as server:
        fitting = b"Cookie: %b\r\n" % (b"x" * (MAX_HEADER_BYTES - 1000))
        body = b"a" * 3 * MAX_HEADER_BYTES
        answer = await server.answer_to(server.post(body, fitting) + server.post(b"b", fitting + CLOSE))
        assert statuses(answer) == [200, 200]
        assert body.upper() in answer

        excess = MAX_HEADER_BYTES + 2 * SLICE_BYTES
        unfinished = server.head(b"").removesuffix(b"\r\n")
        for sent in (
            b"GET /" + b"x" * excess,
            unfinished + b"Cookie: " + b"x" * excess,
            unfinished + b"a: b\r\n" * (excess // 6),
            server.head(b"Cookie: %b\r\n" % (b"x" * excess)),
            server.head(CHUNKED) + b"0\r\nTrailer: " + b"x" * excess,
        ):
            answer = await server.answer_to(sent)
            assert statuses(answer) == [400]
            assert answer.endswith(b"The headers exceed the limit of 65,536 bytes.")


@in_loop
async def test_a_request_that_offers_another_protocol_keeps_its_body(tmp_path):
    """Java's client sends such an offer by default."""
    offer = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n"
    async with serving(tmp_path) as server:
        chunked = server.head(offer + CHUNKED) + b"3\r\ntwo\r\n0\r\n\r\n"
        answer = await server.answer_to(server.post(b"one", offer) + chunked + server.post(b"end", offer + CLOSE))
        assert re.findall(rb"\r\n\r\n(...)", answer) == [b"ONE", b"TWO", b"END"]


@in_loop
async def test_a_malformed_request_is_refused(tmp_path):
    async with serving(tmp_path) as server:
        for sent in (
            b"hello\r\n\r\n",
            b"GET /health HTTP/1.1\r\n\r\n",
            b"CONNECT desk:80 HTTP/1.1\r\nHost: desk\r\n\r\n",
            server.post(b"0\r\n\r\n", CHUNKED),
            server.head(CHUNKED) + b"no size\r\n",
        ):
            assert statuses(await server.answer_to(sent)) == [400], sent
        trailing_token = b"POST /v1/request/7 HTTP/1.1\r\nHost: desk\r\n%b\r\n0\r\n%b\r\n"
        assert statuses(await server.answer_to(trailing_token % (CHUNKED + CLOSE, server.authorization))) == [401]


@in_loop
async def test_pipelined_requests_are_answered_in_order(tmp_path):
    async with serving(tmp_path) as server:
        requests = [server.post(b"n%d;" % number) for number in range(200)]
        answer = await server.answer_to(b"".join(requests) + server.post(b"", CLOSE))
        assert list(map(int, re.findall(rb"\r\nN(\d+);", answer))) == list(range(200))


@pytest.mark.parametrize("following", [1, 5000])
@in_loop
async def test_requests_behind_an_open_stream_wait_unparsed_and_a_disconnect_ends_it(tmp_path, following):
    ended = []

    async def wait(_message):
        try:
            yield b"first"
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    async with serving(tmp_path) as server:
        await server.network.register_agent(8, handler=wait)
        with counting_calls() as calls:
            async with server.connection(server.post(b"", path=b"/v1/stream/8") + HEALTH * following) as reader:
                await reader.readuntil(b"first")
        assert calls["RequestResponseCycle.__init__"] <= 1 + SLICE_BYTES // len(HEALTH)
        await until(lambda: ended, "the handler has ended")


@in_loop
async def test_http_1_0_client_gets_a_stream_without_chunks(tmp_path):
    @zmesh.function
    def count() -> Iterator[int]:
        yield from range(3)

    async with serving(tmp_path) as server:
        await server.network.serve(count)
        for path, expected in ((b"/v1/request/count", b"0\n1\n2\n"), (b"/v1/request/7", b"{}")):
            answer = await server.answer_to(server.post(b"{}", path=path).replace(b"HTTP/1.1", b"HTTP/1.0"))
            head, _, body = answer.partition(b"\r\n\r\n")
            assert b"chunked" not in head
            assert body == expected
