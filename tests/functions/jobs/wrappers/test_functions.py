"""Functions of libraries as steps: ``as_step``, and results whose annotations do not name their classes."""

import asyncio
import functools
import inspect
import socket
import typing
import uuid
from collections.abc import Iterator
from typing import Generic, Literal, TypeVar

import pydantic
import pytest

import zmesh
from tests.support.jobs import until
from tests.support.meshes import simulated
from zmesh.serialization.encoding import reader_of
from zmesh.testing import FakeContext, restart_after_every_step

T = TypeVar("T")
U = TypeVar("U")


class City(pydantic.BaseModel):
    name: str = "Oslo"


class Reply(pydantic.BaseModel):
    reason: Literal["stop"] = "stop"

    @classmethod
    def model_construct(cls, *args, **values):
        """The clients of OpenAI and Anthropic override this method too."""
        return super().model_construct(*args, **values)


class Parsed(Reply, Generic[T]):
    parsed: T | None = pydantic.Field(default=None, exclude=True)


@zmesh.as_step
async def publish(context: zmesh.Context, title: str) -> bool:
    """Publish a report."""
    return await context.input(f"Publish {title}?", bool)


@simulated
async def test_local_and_remote_tools_run_once(mesh):
    calls = []

    @zmesh.as_step
    def search(_request_id, _client):
        calls.append("search")
        return {"found": [City()]}

    @zmesh.function
    async def weather(city: str) -> int:
        calls.append(city)
        return 21

    @zmesh.function(durable=True)
    async def run(context: zmesh.Context) -> tuple[int, bool]:
        (city,) = (await search(uuid.uuid4(), object()))["found"]
        return await zmesh.as_step(context.network.remote(weather))(city.name), await publish(title="it")

    node = await mesh.node("worker")
    await node.serve(weather)
    await node.serve(run, middleware=[restart_after_every_step])
    job = await node.remote(run).spawn()
    await until(job, zmesh.JobState.ASKING)
    await job.answer(True)
    assert (await job.result(), calls) == ((21, True), ["search", "Oslo"])


def test_a_framework_sees_the_function_without_its_context():
    assert (publish.__name__, publish.__doc__) == ("publish", "Publish a report.")
    assert str(inspect.signature(publish)) == "(title: str) -> bool"
    assert typing.get_type_hints(publish) == {"title": str, "return": bool}


@simulated
async def test_a_wrapped_remote_keeps_its_annotations(mesh):
    @zmesh.function
    def weather(city: str) -> int: ...

    remote = (await mesh.node("desk")).remote(weather)
    for wrapper in zmesh.as_step(remote), functools.wraps(remote, updated=())(lambda city: None):
        assert typing.get_type_hints(wrapper) == {"city": str, "return": int}


def test_outside_a_job_the_function_is_only_called():
    assert asyncio.run(zmesh.as_step(abs)(-1)) == asyncio.run(zmesh.as_step(asyncio.sleep)(0, 1)) == 1
    with pytest.raises(zmesh.UsageError, match="only a job can call it"):
        asyncio.run(publish("it"))


@pytest.mark.parametrize("function", [City(), typing, lambda: (yield), restart_after_every_step])
def test_a_generator_or_an_object_is_refused(function):
    with pytest.raises(zmesh.UsageError, match="takes a named function"):
        zmesh.as_step(function)


def step_result(annotation, value):
    async def create() -> annotation:
        return value

    async def job(context):
        return await context.step(create)

    return asyncio.run(job(FakeContext()))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Reply | Iterator[str], Reply()),
        (Reply | Iterator[str], Reply.model_construct(reason="eos")),
        (T, City()),
        (Reply, Parsed(parsed=City())),
        (Parsed[U], Parsed[typing.Any](parsed=City())),
        (Parsed[City] | None, Parsed(parsed=City())),
    ],
)
def test_the_reply_of_a_client_keeps_its_classes(annotation, value):
    assert repr(step_result(annotation, value)) == repr(value)


def test_a_stream_is_refused_with_advice():
    with pytest.raises(TypeError, match="write a step that reads it"):
        step_result(Reply | Iterator[str], iter("ab"))
    with pytest.raises(zmesh.UsageError, match="write a step that reads it"):
        step_result(socket.socket | None, None)


def test_an_instance_that_becomes_a_dict_is_reported(caplog):
    class Unnamed(City):
        pass

    assert step_result(typing.Any, Unnamed()) == {"name": "Oslo"}
    assert "Unnamed' is recorded as a dict" in caplog.text


def test_a_generic_class_that_this_process_has_not_created_is_restored_as_its_origin():
    recorded = reader_of(Reply).record(Parsed[City](parsed=City())).replace(b"Parsed[City]", b"Parsed[Town]")
    assert repr(reader_of(Reply).restore(recorded)) == repr(Parsed(parsed=City()))
