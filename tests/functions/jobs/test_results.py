"""What is stored of a job's result, so that it has the JSON of a call."""

import asyncio
import json
import random
import zlib
from typing import Annotated

import msgspec
import pydantic
import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.functions.jobs.results import COMPRESSED, MAX_INLINE_BYTES, PLAIN, StoredResult, encode_result, json_of
from zmesh.functions.signatures import Signature
from zmesh.state.protocol.chunks import MAX_VALUE_BYTES

pytestmark = pytest.mark.computes


class Shown(pydantic.BaseModel):
    """In JSON, it is the text that the test has chosen for its size."""

    size: int
    is_random: bool = False

    @pydantic.model_serializer(when_used="json")
    def _as_text(self) -> str:
        return random.Random(0).randbytes(self.size // 2).hex() if self.is_random else "x" * (self.size - 2)


def stored(value):
    def result():
        return value

    result.__annotations__["return"] = type(value)
    return encode_result(Signature(result), value)


@pytest.mark.parametrize(
    "value", [7, "tea", True, None, {"a": [1.5, None]}, bytes(400_000)], ids=lambda value: type(value).__name__
)
def test_the_json_of_a_plain_value_is_not_stored(value):
    result = stored(value)
    assert result.json is None
    assert json_of(result) == msgspec.json.encode(value)


def test_the_json_of_a_number_with_a_serializer_is_stored():
    def result():
        return 255

    result.__annotations__["return"] = Annotated[int, pydantic.PlainSerializer(hex, when_used="json")]
    assert json_of(encode_result(Signature(result), 255)) == b'"0xff"'


@pytest.mark.parametrize(
    ("size", "kind"),
    [
        (10, PLAIN),
        (MAX_INLINE_BYTES, PLAIN),
        (MAX_INLINE_BYTES + 1, COMPRESSED),
        (16_744_448, COMPRESSED),
        (16_744_449, PLAIN),
    ],
)
def test_json_that_does_not_fit_into_a_value_is_compressed(size, kind):
    result = stored(Shown(size=size))
    assert result.json[:1] == kind
    assert json.loads(json_of(result)) == "x" * (size - 2)


def test_json_that_does_not_fit_when_compressed_is_left_to_chunks():
    assert stored(Shown(size=1_100_000, is_random=True)).json[:1] == PLAIN


def test_json_that_is_too_large_is_an_error_only_for_those_who_ask_for_it():
    value = Shown(size=50 * 2**20)
    result = stored(value)
    assert zmesh.unpack(result.packed, Shown) == value
    with pytest.raises(zmesh.HandlerFailed, match=r"bytes as JSON.*Job\.result\(\)") as caught:
        json_of(result)
    assert caught.value.error_type == "MessageTooLarge"


def test_a_result_that_is_too_large_is_refused():
    with pytest.raises(zmesh.MessageTooLarge, match="the result of result"):
        stored(bytes(MAX_VALUE_BYTES))


def test_the_error_of_a_serializer_is_stored_in_brief():
    class Failing(Signature):
        def write_result(self, value, as_json):
            if as_json:
                raise KeyError("x" * 10_000)
            return super().write_result(value, as_json)

    result = encode_result(Failing(lambda: [7]), [7])
    assert (result.packed, len(result.json)) == (b"\x91\x07", 1 + 4096)
    with pytest.raises(zmesh.HandlerFailed) as caught:
        json_of(result)
    assert (caught.value.error_type, caught.value.error_text[:3]) == ("KeyError", "'xx")


@pytest.mark.parametrize("data", [b"no zlib", zlib.compress(b"7")[:-2], zlib.compress(bytes(16_744_449))], ids=len)
def test_damaged_json_is_an_error(data):
    with pytest.raises(zmesh.HandlerFailed, match="damaged"):
        json_of(StoredResult(b"\x07", COMPRESSED + data))


def test_a_result_that_an_earlier_version_has_stored_is_converted_or_explained():
    assert json_of(StoredResult(zmesh.pack({"a": 1}), None)) == b'{"a":1}'
    with pytest.raises(zmesh.HandlerFailed, match="nested too deeply"):
        json_of(StoredResult(b"\x91" * 100_000 + b"\x07", None))


@zmesh.function(durable=True)
async def shown() -> Shown:
    return Shown(size=100_000)


@simulated
async def test_the_json_is_removed_with_its_job(mesh):
    node = await mesh.node("a", durable_limit_bytes=4 * 256 * 1024)
    await node.serve(shown)
    keys = []
    for _ in range(8):
        job = await node.remote(shown).spawn()
        assert len(await job.result_json()) == 100_000
        await asyncio.sleep(1.0)
        keys.append((await node.state.strong_status()).keys)
    assert keys[-1] == keys[-3]


class Login(pydantic.BaseModel):
    user_name: str = pydantic.Field(alias="userName")
    password: pydantic.SecretStr


@zmesh.function(durable=True)
async def sign_in(context: zmesh.Context, login: Login, tries: int = 3) -> None:
    await context.input("Code?")


@simulated
async def test_a_worker_writes_the_arguments_of_a_job_by_their_types(mesh):
    caller, worker = await mesh.pair()
    agent = await worker.serve(sign_in)
    job = await caller.remote(sign_in).spawn(Login(userName="anna", password="hunter2"))
    assert await job.arguments_json() == b'{"login":{"userName":"anna","password":"**********"}}'
    await agent.close()
    other = await worker.serve(shown, name="sign_in")  # another version, which refuses them
    await asyncio.sleep(1.0)
    assert json.loads(await job.arguments_json())["login"]["user_name"] == "anna"
    await other.close()
    await asyncio.sleep(1.0)
    assert json.loads(await job.arguments_json())["login"]["user_name"] == "anna"
