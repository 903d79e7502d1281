"""A function answers as the vectors of docs/spec/14-functions.md say."""

import datetime
from collections.abc import Iterator

import msgpack
import pytest

import zmesh
from tests.support.directed import directed
from tests.support.wire.vectors import accepted, refused
from zmesh.functions.exceptions import own_error


@zmesh.function(raises=LookupError)
def count(n: int) -> Iterator[int]:
    """Count up."""
    if n < 0:
        raise KeyError(n)
    yield from range(n)


@directed
async def test_a_function_answers_as_the_page_says(mesh):
    async def outcome(payload):
        try:
            answer = await agent.request(served.agent_id, payload)
        except zmesh.HandlerFailed as failure:
            return {"failure": msgpack.packb([f"expected:{failure.error_type}", failure.error_text, failure.details])}
        if payload == b"?":
            return {"answer": answer.payload, "hash": served.metadata["function"]}
        return {"answer": answer.payload, "items": [item async for item in agent.stream(served.agent_id, payload)]}

    a = await mesh.node("a")
    agent, served = await a.agent(), await a.call(a.network.serve, count)
    for payload, expected in accepted("14-functions", "call").values():
        assert await a.call(outcome, payload) == expected
    for payload, _ in refused("14-functions").values():
        with pytest.raises(zmesh.InvalidArguments):
            await a.call(outcome, payload)


def test_datetimes_are_encoded_as_the_page_says():
    for payload, text in accepted("14-functions", "datetime").values():
        assert zmesh.pack(datetime.datetime.fromisoformat(text)) == payload
        assert zmesh.unpack(payload).isoformat() == text


@pytest.mark.parametrize(
    "details",
    [
        b"",
        b"\xc1",
        msgpack.packb([[["builtins", "SystemExit"], ["builtins", "OSError"]], b"\xc1", {"__class__": b"\x01"}]),
        msgpack.packb([[], b"\x01", {"with_traceback": b"\x01", "args": b"\x01"}]),
    ],
)
def test_details_cannot_choose_a_class_that_is_not_listed(details):
    failure = zmesh.HandlerFailed("LookupError", "no tea", is_expected=True)
    failure.details = details
    error = own_error(failure, (LookupError,))
    assert (type(error), str(error), callable(error.with_traceback)) == (LookupError, "no tea", True)
