"""What the audit log says about the actions of a token."""

import pytest

from tests.gateway.support.gateways import gateway, new_token, shown
from tests.gateway.support.office import FUNCTIONS
from tests.support.real_meshes import in_loop
from zmesh.security import AuditEvent
from zmesh.security.keystore import Keystore


@in_loop
async def test_actions_are_recorded_with_their_outcomes_but_the_calls_of_programs_are_not(tmp_path):
    async with gateway(tmp_path) as (network, client):
        for function in FUNCTIONS:
            await network.serve(function)
        await network.remote("double", delay_s=3600).spawn_as("late", 1)
        headers = shown(new_token(network, "anna"))
        for path in (
            "request/plain",
            "jobs/double/late/unblock",
            "bulk-jobs/cancel?function=double&dry_run=true",
            "jobs/double/late/cancel?children=false",
        ):
            async with client.post(f"/v1/{path}", headers=headers, json={}) as response:
                await response.read()
    entries = [entry for entry in Keystore(tmp_path, "default").audit().last(100) if entry.event is AuditEvent.COMMAND]
    assert [(entry.who, entry.target, entry.outcome, entry.detail) for entry in entries] == [
        ("token anna", "jobs unblock late --function double", "failed", "over http: WrongJobState"),
        ("token anna", "jobs cancel late --function double --no-children", "done", "over http"),
    ]


@pytest.mark.parametrize(
    "body",
    [[], {}, [{"node_id": "", "until_ms": 1}], [{"node_id": "desk", "until_ms": 1, "letters": []}]],
)
@in_loop
async def test_empty_selection_of_dead_letters_never_means_all(tmp_path, body):
    async with gateway(tmp_path) as (_, client), client.post("/v1/dead-letters/purge", json=body) as response:
        assert response.status == 400
        assert "select" in (await response.json())["text"]
