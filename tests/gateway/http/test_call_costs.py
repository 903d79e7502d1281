"""A call over HTTP searches neither the routes nor the function's workers."""

from collections.abc import Iterator

from tests.gateway.support.simulated import at_desk
from tests.support.calls import counting_calls


async def echo(text: str) -> str:
    return text


@at_desk
async def test_a_call_tries_two_routes_and_lists_no_workers(desk):
    await desk.network.serve(echo)
    call = "POST", "/v1/request/echo", desk.token(), b'{"text": "hi"}'
    await desk.call(*call)
    with counting_calls() as calls:
        assert await desk.call(*call) == (200, b'"hi"')
    assert calls["Route.matches"] <= 2
    assert calls["Registry.capable"] == calls["Catalog.workers"] == 0


@at_desk
async def test_the_next_call_sees_that_its_destination_has_changed(desk):
    def streaming(text: str) -> Iterator[str]:
        yield text

    streaming.__name__ = streaming.__qualname__ = "echo"
    call = "POST", "/v1/request/echo", desk.token(), b'{"text": "hi"}'

    async def media_type():
        exchange = desk.begin(*call)
        start = await exchange.heard.get()
        while (await exchange.heard.get()).get("more_body"):
            pass
        await exchange.task
        return dict(start["headers"])[b"content-type"].decode()

    for function, expected in [(echo, "application/json"), (streaming, "application/jsonl")] * 2:
        served = await desk.network.serve(function)
        assert [await media_type(), await media_type()] == [expected, expected]
        await served.close()
    await desk.network.register_agent(capabilities=["echo"], handler=lambda _: b"plain")
    assert await media_type() == "text/plain; charset=utf-8"
