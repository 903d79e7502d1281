"""A certified simulation has roles, revocations and an audit log."""

import asyncio

import pytest

from tests.support.meshes import simulated
from zmesh import NetworkError, Refused
from zmesh.testing.authority import certify

POLICY = '[hubs]\nnodes = ["hub"]\nmay.do = "everything"\n[guests]\nroles = ["guest"]\nmay.read = ["menu"]'


@simulated
async def test_a_role_decides_and_the_refusal_is_audited(mesh):
    audit_log = certify(mesh.simulation.world, {"phone": ("guest",)})
    hub = await mesh.node("hub")
    phone = await mesh.node("phone")
    await hub.apply_policy(POLICY)
    await phone.state.get("menu")
    with pytest.raises(Refused):
        await phone.state.get("salaries")
    await phone.leave_network()
    refused = [(entry.who, entry.target) for entry in audit_log.entries if entry.event == "request.refused"]
    assert refused == [("phone", "read salaries")]


@simulated
async def test_a_revoked_machine_reaches_nobody(mesh):
    certify(mesh.simulation.world, {})
    heard = []
    hub = await mesh.node("hub")
    desk = await mesh.node("desk")
    laptop = await mesh.node("laptop")
    await desk.register_agent(1, handler=lambda message: heard.append(message.payload))
    sender = await laptop.register_agent(2)
    await (await sender.send(1, b"before", wait_for_ready=True)).handled()
    await hub.revoke("laptop")
    with pytest.raises(NetworkError):
        await (await sender.send(1, b"after")).handled(timeout_s=5)
    await asyncio.sleep(5)
    assert heard == [b"before"]
    assert not desk.registry.is_alive("laptop")
