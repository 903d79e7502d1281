"""An error that is the caller's own counts against no agent."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import zmesh
from tests.support.meshes import SimulatedMesh, simulated
from zmesh.errors import ExpectedError

WORK = zmesh.Capability("work")


@pytest.mark.parametrize("options", [{}, {"idempotent": True, "hedge_after_s": 5.0}])
@simulated
async def test_wrong_requests_open_no_breaker_and_are_asked_once(
    mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    a, b = await mesh.pair()
    calls = []

    def reject(message: zmesh.AgentMessage) -> None:
        calls.append(message.to_agent)
        raise ExpectedError("KeyError", "no such city") if message.payload else zmesh.InvalidArguments("text: missing")

    for agent_id in (1, 2):
        await a.register_agent(agent_id, ["work"], handler=reject)
        await b.registry.wait_for_agent(agent_id, 5)
    asker = await b.register_agent()
    for _ in range(12):
        with pytest.raises(zmesh.InvalidArguments, match=r"^text: missing$"):
            await asker.request(WORK, **options)
    for _ in range(12):
        with pytest.raises(zmesh.HandlerFailed) as failed:
            await asker.request(WORK, b"Atlantis", **options)
        assert (failed.value.error_type, failed.value.is_expected) == ("KeyError", True)
    with pytest.raises(zmesh.InvalidArguments):
        await anext(asker.stream(WORK, idempotent=True))
    assert len(calls) == 25
    assert b.statistics().breakers_opened == a.statistics().handlers_failed == 0
    assert not any(record.exc_info for record in caplog.records)


@simulated
async def test_a_handler_whose_own_request_is_wrong_has_failed(mesh: SimulatedMesh) -> None:
    a = await mesh.node("a")

    def reject(_message: zmesh.AgentMessage) -> None:
        raise zmesh.InvalidArguments("text: missing")

    async def pass_on(_message: zmesh.AgentMessage) -> None:
        await middle.request(1)

    await a.register_agent(1, handler=reject)
    middle = await a.register_agent(2, handler=pass_on)
    with pytest.raises(zmesh.HandlerFailed, match="InvalidArguments") as failed:
        await middle.request(2)
    assert not failed.value.is_expected
    await middle.send(1)  # nobody hears of this one, so it is a failure too
    await asyncio.sleep(0.1)
    assert a.statistics().handlers_failed == 2
