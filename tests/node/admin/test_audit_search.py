"""An operator asks the audit logs of all machines."""

from __future__ import annotations

from pathlib import Path

from tests.security.real.test_revoked import machines
from tests.support.real_meshes import Mesh, in_loop, node_of
from zmesh.messaging.protocol.control_codec import AskAudit
from zmesh.node.admin.audit_search import MAX_FOUND, MORE
from zmesh.security import AuditEntry, AuditEvent, AuditFindings, AuditQuery
from zmesh.security.auditing.log import AuditFiles

POLICY = b"""
[hubs]
nodes = ["desk"]
may.do = "everything"

[guests]
nodes = ["lamp"]
may.read = [">"]
"""


def write(home: Path, machine: str, *details: str) -> None:
    AuditFiles(home / machine / "default").append(
        [AuditEntry(at_ms=at, event=AuditEvent.INCIDENT, who="thief", detail=text) for at, text in enumerate(details)]
    )


def told(found: list[AuditFindings]) -> dict[str, list[str]]:
    return {each.node_id: [entry.detail for entry in each.entries] for each in found}


@in_loop
async def test_those_who_administer_the_mesh_can_read_what_all_machines_have_seen(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        write(tmp_path, "desk", "at the desk")
        write(tmp_path, "lamp", "at the lamp", "again")
        query = AuditQuery(("thief",))
        everything = {"desk": ["at the desk"], "lamp": ["at the lamp", "again"]}
        assert told(await mesh["desk"].search_audit_logs(query)) == everything
        assert told(await mesh["lamp"].search_audit_logs(query)) == everything

        await mesh["desk"].apply_policy(POLICY)
        assert told(await mesh["desk"].search_audit_logs(query)) == everything
        own, refused = await mesh["lamp"].search_audit_logs(query)
        assert (own.node_id, len(own.entries)) == ("lamp", 2)
        assert (refused.entries, "does not allow lamp to administer" in refused.trouble) == ((), True)


@in_loop
async def test_of_a_long_log_the_newest_entries_come(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        write(tmp_path, "lamp", *(f"{number} " + "\0" * 900 for number in range(MAX_FOUND + 5)))
        _, lamp = await mesh["desk"].search_audit_logs(AuditQuery(("thief",)))
        numbers = [int(entry.detail.split()[0]) for entry in lamp.entries]
        assert 100 < len(numbers) <= MAX_FOUND
        assert numbers == list(range(MAX_FOUND + 5))[-len(numbers) :]
        assert lamp.trouble == MORE


@in_loop
async def test_a_machine_that_does_not_answer_is_named(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        node_of(mesh["lamp"]).plane.dispatcher.register_control(AskAudit, lambda outbox, note: None)
        _, lamp = await mesh["desk"].search_audit_logs(AuditQuery(), timeout_s=0.1)
        assert (lamp.entries, lamp.trouble) == ((), "it did not answer within 0.1 s")


@in_loop
async def test_another_machine_searches_by_all_terms_of_the_query(tmp_path):
    async with machines(tmp_path, "desk", "lamp") as mesh:
        write(tmp_path, "lamp", *map(str, range(MAX_FOUND + 1)))
        search = mesh["desk"].search_audit_logs
        assert told(await search(AuditQuery(("thief",), since_ms=1, until_ms=2)))["lamp"] == ["1", "2"]
        assert told(await search(AuditQuery(("thief",), refused=True)))["lamp"] == []
        for since_ms, trouble in ((0, MORE), (1, "")):
            _, lamp = await search(AuditQuery(("thief",), since_ms))
            assert (len(lamp.entries), lamp.trouble) == (MAX_FOUND, trouble)


@in_loop
async def test_nodes_that_share_a_log_report_each_entry_once(tmp_path):
    async with Mesh(tmp_path / "desk") as mesh:
        a, _ = await mesh.pair()
        write(tmp_path, "desk", "at the desk")
        assert told(await a.search_audit_logs(AuditQuery(("thief",)))) == {"a": ["at the desk"], "b": []}
