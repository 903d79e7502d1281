"""A subscriber gets its event, however it declares the parameter."""

from __future__ import annotations

import functools

import zmesh
from tests.support.real_meshes import Mesh, in_loop, until


@in_loop
async def test_the_event_reaches_its_parameter(tmp_path):
    seen = {}

    def doubling(function):
        @functools.wraps(function)
        async def wrapper(*args, **kwargs):
            await function(*args, number=2 * kwargs["number"])

        return wrapper

    @zmesh.subscriber("numbers")
    @doubling
    async def wrapped(number: int) -> None:
        seen["wrapped"] = number

    @zmesh.subscriber("numbers")
    async def keyword_only(*, number: int) -> None:
        seen["keyword only"] = number

    class Counter:
        @zmesh.subscriber("numbers")
        async def method(self, context: zmesh.Context, number: int) -> None:
            seen["method"] = isinstance(context, zmesh.Context) and number

    async with Mesh(tmp_path) as mesh:
        network = await mesh.node("desk")
        for function in (wrapped, keyword_only, Counter().method):
            await network.serve(function)
        await network.topic("numbers", int).publish(3)
        await until(lambda: len(seen) + network.statistics().handlers_failed == 3, "each subscriber was called")
    assert seen == {"wrapped": 6, "keyword only": 3, "method": 3}
