"""Clients of the gateway get only declared fields and classes, in either encoding. Python clients get subclasses."""

import json
from collections.abc import Iterator

import msgspec
import numpy as np
import pydantic
import pytest

import zmesh
from tests.client.conftest import Worker
from tests.gateway.support.clients import Client
from tests.gateway.support.gateways import gateway, new_token
from tests.gateway.support.simulated import at_desk
from tests.gateway.test_every_protocol import Protocols, durable, use_tool
from tests.serialization.test_subclasses import ADA, BOB, CASES, STORED, Model, Objection, Proposal, User
from tests.support.real_meshes import config, in_loop, until
from tests.support.typed_values import signature_for
from zmesh.gateway.services.payloads import for_message, for_request
from zmesh.gateway.websocket.messages import MSGPACK_PROTOCOL
from zmesh.serialization.wire import as_declared_only

NAMED = zmesh.pack({"user": ADA, "model": BOB})
MARKED = b"\xdf\x00\x00\x00\x00"
decode = msgspec.msgpack.decode


class Scan(pydantic.BaseModel, arbitrary_types_allowed=True):
    raw: bytes
    pixels: np.ndarray


class StoredScan(Scan):
    secret: str


def find() -> User:
    return ADA


def find_all() -> Iterator[User]:
    yield ADA


async def scan(raw: bytes, pixels: np.ndarray) -> Scan:
    return StoredScan(raw=raw, pixels=pixels, secret="hash")


def classes(user: User, model: Model) -> str:
    return f"{type(user).__name__} {type(model).__name__}"


async def post(http, path, body=b"\x80"):
    async with http.post(path, data=body) as response:
        assert response.ok, await response.text()
        return await response.read()


async def socket_of(network, http):
    async with http.get("/v1/functions") as response:
        return await Client(str(response.url.origin()), MSGPACK_PROTOCOL).begin(token=new_token(network))


@in_loop
async def test_messagepack_results_have_only_declared_fields(tmp_path):
    ada = {"login": "ada"}
    async with gateway(tmp_path) as (network, http), await socket_of(network, http) as socket:
        for function in (find, find_all, scan):
            await network.serve(function)
        for empty in (b"\x80", b"\xde\x00\x00", MARKED):
            assert decode(await post(http, "/v1/request/find", empty)) == ada
        assert decode(await post(http, "/v1/request/find_all")) == [ada]
        assert msgspec.json.encode(zmesh.pack(ada)) in await post(http, "/v1/stream/find_all")
        assert decode((await socket.ask("request", to="find", data=b"\x80"))["data"]) == ada
        assert decode((await socket.ask("stream", to="find_all", data=b"\x80"))["data"]) == ada
        binary = zmesh.pack({"raw": b"\xff\x00", "pixels": np.arange(3)})
        assert await post(http, "/v1/request/scan", binary) == binary


@in_loop
async def test_messagepack_arguments_select_no_subclass(tmp_path):
    seen = []

    async def note(user: User, model: Model) -> None:
        seen.append(classes(user, model))

    async with gateway(tmp_path) as (network, http), await socket_of(network, http) as socket:
        await network.serve(note)
        await network.serve(zmesh.function(note, name="job", durable=True))
        for path in ("request/note", "stream/note", "send/note", "jobs/job"):
            await post(http, f"/v1/{path}", NAMED)
        for op in ("request", "send", "stream"):
            await socket.ask(op, to="note", data=NAMED)
        await until(lambda: len(seen) == 7, "all calls have run")
    assert seen == ["User Model"] * 7


@at_desk
async def test_only_maps_that_may_reach_a_function_are_marked(desk):
    assert await desk.call("POST", "/v1/request/shout", desk.token(), b"\x80") == (200, b"\x80")
    assert for_message(b"\x80") == b"\x80"
    for unknown in (8, zmesh.Capability("later")):
        assert for_request(desk.network, unknown, b"??\x80") == b"??" + MARKED
        assert for_request(desk.network, unknown, b"\x89PNG") == b"\x89PNG"


@pytest.mark.parametrize("size", [1, 15, 16, 300])
def test_marked_map_is_the_same_map_for_any_reader(size):
    value = dict.fromkeys(map(str, range(size)))
    marked = as_declared_only(zmesh.pack(value))
    assert (marked[0], decode(marked)) == (0xDF, value)


@pytest.mark.parametrize(("kind", "value"), CASES + [(User, each) for each in STORED])
def test_marked_call_gets_the_fields_of_json(kind, value):
    signature = signature_for(kind)
    reply = signature.write_reply(value, MARKED)
    assert b"hash" not in reply
    assert zmesh.unpack(reply) == json.loads(signature.write_reply(value, b"{}"))


def test_marked_call_still_names_the_member_of_a_union():
    signature = signature_for(Proposal | Objection)
    assert signature.read_result(signature.write_reply(Objection("no"), MARKED)) == Objection("no")


@at_desk
async def test_mcp_and_commands_have_only_declared_fields_and_classes(desk):
    user = Protocols(desk)
    for function in (find, durable(find), classes):
        await desk.network.serve(function)
    job_id = (await user.http("POST", "/v1/jobs/find_as_job", b"\x80"))["id"]
    await desk.network.jobs.get("find_as_job", job_id).result()
    for results in (await user.results_of_call("find"), await user.results_of_job("find_as_job", job_id)):
        assert results == {protocol: {"login": "ada"} for protocol in results}
    arguments = msgspec.to_builtins(decode(NAMED))
    assert (await use_tool(desk, user.token, "call", name="classes", arguments=arguments))["result"] == "User Model"
    words = " ".join(f"'{name}={json.dumps(value)}'" for name, value in arguments.items())
    assert (await user.command(f"call classes {words}"))["results"][0]["result"] == "User Model"


def test_attached_client_keeps_subclasses(tmp_path):
    worker = Worker(tmp_path, accepts_clients=True)
    try:
        worker.serve(find, find_all, classes)
        with zmesh.connect(config(worker.home, None)) as mesh:
            assert mesh.remote(find)() == ADA
            assert list(mesh.remote(find_all)()) == [ADA]
            assert mesh.remote(classes)(ADA, BOB) == "StoredUser StoredModel"
            assert "attached" in repr(mesh)
    finally:
        worker.close()
