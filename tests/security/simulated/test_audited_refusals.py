"""Each refusal reaches the audit log once, with its outcome and its cause."""

import asyncio
from collections import Counter

import pytest

from tests.security.simulated.test_policy_changes import HUB, pair, phone_may
from tests.support.meshes import simulated
from zmesh import Refused
from zmesh.security import AuditEvent
from zmesh.testing.authority import certify

MENU = phone_may('may.read = ["menu"]')
NO_GRANT = "no line of the policy allows it"


def audited(audit_log, prefix):
    """Count the refusals whose operation begins with ``prefix``, by their machine, operation, outcome and cause."""
    counts = Counter()
    for entry in audit_log.entries:
        if entry.event is AuditEvent.REQUEST_REFUSED and entry.target.startswith(prefix):
            counts[entry.who, entry.target, entry.outcome, entry.rule] += entry.count
    return counts


async def be_refused(node, key, count):
    for _ in range(count):
        with pytest.raises(Refused):
            await node.state.get(key)


@pytest.mark.parametrize("count", [20, 2, 200])
@pytest.mark.parametrize("change", ["another policy", "a dry run beside it", "no policy", "only a dry run"])
@pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])
@simulated
async def test_refusals_outlast_a_change_of_the_policy_and_a_stop(mesh, is_client, change, count):
    audit_log = certify(mesh.simulation.world, {})
    hub = await mesh.node("hub")
    phone = await mesh.node("phone", client=is_client)
    # Equal counts under successive policies must not look like a count that is logged already.
    for _ in range(3):
        await hub.apply_policy(MENU)
        await asyncio.sleep(0.1)
        await be_refused(phone, "salaries", count)
        if change == "another policy":
            await hub.apply_policy(HUB)
        if change in ("no policy", "only a dry run"):
            await hub.apply_policy(b"")
        if "dry run" in change:
            await hub.apply_policy(HUB, observe=True)
    await phone.leave_network()
    await hub.leave_network()
    assert audited(audit_log, "read salaries") == {("phone", "read salaries", "refused", NO_GRANT): 3 * count}


@pytest.mark.parametrize("is_client", [False, True], ids=["node", "client"])
@simulated
async def test_what_a_dry_run_has_allowed_is_not_logged_as_refused_once_it_is_enforced(mesh, is_client):
    audit_log = certify(mesh.simulation.world, {})
    hub = await mesh.node("hub")
    phone = await mesh.node("phone", client=is_client)
    await hub.apply_policy(MENU, observe=True)
    await asyncio.sleep(0.1)
    await phone.state.get("salaries")
    await hub.apply_policy(MENU)
    await phone.leave_network()
    await hub.leave_network()
    assert set(audited(audit_log, "read salaries")) == {
        ("phone", "read salaries", "allowed", f"{NO_GRANT}, which is only observed")
    }


@simulated
async def test_missing_seal_is_the_logged_cause(mesh):
    audit_log = certify(mesh.simulation.world, {})
    hub, _ = await pair(mesh, b'must-publish-sealed = ["family"]\nmust-be-sealed = ["diary"]\n' + HUB)
    with pytest.raises(Refused):
        await (await hub.register_agent()).publish("family", b"")
    with pytest.raises(Refused):
        await hub.state.put("diary", b"")
    await hub.leave_network()
    causes = {rule for _, _, _, rule in audited(audit_log, ("publish family", "write diary"))}
    assert causes == {"the policy requires it to be sealed"}


@pytest.mark.parametrize("is_dry_run", [False, True])
@simulated
async def test_revocation_is_the_logged_cause_also_during_a_dry_run(mesh, is_dry_run):
    audit_log = certify(mesh.simulation.world, {})
    hub, phone = await pair(mesh, b"")
    if is_dry_run:
        await hub.apply_policy(phone_may('may.do = "everything"'), observe=True)
    await hub.register_agent(7)
    sender = await phone.register_agent()
    for _ in range(3):
        await (await sender.send(7, b"", durable=True, wait_for_ready=True)).delivered()
    await hub.revoke("phone")
    await asyncio.sleep(1)
    await hub.leave_network()
    assert audited(audit_log, "send") == {("phone", "send agent 7", "refused", "its sender was revoked"): 3}
