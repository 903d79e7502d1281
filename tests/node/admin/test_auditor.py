"""What a node makes of its counters in the audit log, and what it does when it cannot write."""

import pytest

from tests.support.real_meshes import Mesh, in_loop, node_of, until
from zmesh.security import AuditEvent
from zmesh.security.keystore import Keystore
from zmesh.testing import inspect_node

OPEN = b'[everyone]\nmay.do = "everything"\n'


def written(home, event):
    return [entry for entry in Keystore(home, "default").audit().entries() if entry.event is event]


@in_loop
async def test_each_refusal_is_written_once_also_when_a_new_policy_resets_the_count(tmp_path):
    async with Mesh(tmp_path) as mesh:
        desk = await mesh.node("desk")
        node = node_of(desk)
        await desk.apply_policy(OPEN)
        for count in (3, 0, 2):
            node.access.count_refusal("phone", "read door", count)
            node.auditor.summary.write()
        await desk.apply_policy(OPEN, observe=True)
        node.access.count_refusal("phone", "read door", 1, observed="refuses")
        node.access.count_refusal("phone", "read diary", 1, is_logged=True)
    found = [
        (each.who, each.target, each.count, each.outcome) for each in written(tmp_path, AuditEvent.REQUEST_REFUSED)
    ]
    assert found == [("phone", "read door", *rest) for rest in ((3, "refused"), (2, "refused"), (1, "allowed"))]
    assert [each.detail.split("; ")[-2] for each in written(tmp_path, AuditEvent.POLICY_APPLIED)] == [
        "is in force",
        "in addition, another is observed",
    ]


@in_loop
async def test_each_message_in_the_name_of_anothers_agent_is_written_once(tmp_path):
    async with Mesh(tmp_path) as mesh:
        node = node_of(await mesh.node("desk"))
        for count in (2, 0, 1):
            for _ in range(count):
                node.access.count_impostor("phone", 5)
            node.auditor.summary.write()
    found = [(each.who, each.target, each.count) for each in written(tmp_path, AuditEvent.REQUEST_REFUSED)]
    assert found == [("phone", "speak for agent 5", 2), ("phone", "speak for agent 5", 1)]


@pytest.mark.parametrize("rule", ["refuse", "go on"])
@in_loop
async def test_a_node_reports_a_log_that_it_cannot_write_and_loses_no_entry(tmp_path, rule):
    async with Mesh(tmp_path) as mesh:
        desk = await mesh.node("desk")
        await desk.apply_policy(f'when-audit-fails = "{rule}"\n'.encode() + OPEN)
        await until(lambda: written(tmp_path, AuditEvent.POLICY_APPLIED), "all is written")
        lock = Keystore(tmp_path, "default").audit().directory / "lock"
        lock.unlink()
        lock.mkdir()
        desk.set_maintenance(True)
        await until(lambda: inspect_node(desk).incidents_of("audit_failed"), "it is reported")
        assert node_of(desk).access.is_suspended is (rule == "refuse")
        lock.rmdir()
        desk.set_maintenance(False)
        await until(lambda: inspect_node(desk).incidents_of("audit_restored"), "it is written again")
        assert not node_of(desk).access.is_suspended
    assert [len(written(tmp_path, each)) for each in (AuditEvent.MAINTENANCE_BEGUN, AuditEvent.MAINTENANCE_ENDED)] == [
        1,
        1,
    ]
