"""Searches the audit logs of all machines. Each node searches its machine's log when an administrator asks."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.base.limits import INLINE_BYTES
from zmesh.base.model import NodeStatus
from zmesh.base.process.tasks import NOT_ASKED, query_each
from zmesh.base.process.threads import in_thread
from zmesh.errors import KeystoreError, NetworkError
from zmesh.messaging.links.data_plane import DataPlane
from zmesh.messaging.links.node_rpc import NodeRpc
from zmesh.messaging.outbox import Outbox
from zmesh.messaging.protocol.control_codec import MAX_DETAIL_CHARS, AskAudit, AuditReport
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.registry.registry import Registry
from zmesh.security.auditing.log import AuditEntry, AuditFiles, AuditFindings, AuditQuery, decode_entry, encode_json
from zmesh.security.policy.enforcer import explain_refusal, machine_of
from zmesh.security.policy.rules import Act
from zmesh.security.propagation import Cause, Unreached

# A search returns at most this many entries of one machine, the newest ones.
MAX_FOUND: Final = 1000
# Their total size is limited too, because control messages have no flow control.
MAX_BYTES: Final = 1024 * 1024
# A reply consists of *reports* (``AuditReport``). Each must fit into one record, with 64 bytes for its other fields.
REPORT_BYTES: Final = INLINE_BYTES - 64
# Each entry takes this many extra bytes in a report.
HEADER_BYTES: Final = 5
# These texts explain why a machine's result is incomplete. "It" is that machine.
MORE: Final = "its log has older matching entries too: use --until to see them"
IS_DISCONNECTED: Final = "it is disconnected, so its log was not searched"


class AuditSearch:
    """Searches audit logs, for this node and for others. Used on the event loop's thread.

    The nodes of a machine share one log, so one node per machine is asked. It filters its log on a thread, and replies
    with the newest matches in several parts. If that node fails in between, the result has the entries that have
    arrived.
    """

    def __init__(
        self,
        plane: DataPlane,
        registry: Registry,
        files: AuditFiles | None,
        rpc: NodeRpc,
        propagation: PropagationCheck,
    ) -> None:
        """Register the request handler. ``files`` is the log of this machine, if there is one."""
        self._propagation = propagation
        self._runtime = plane.runtime
        self._registry = registry
        self._files = files
        self._rpc = rpc
        # Searches run one at a time, because each may take a second of CPU time.
        self._searching = asyncio.Lock()
        plane.dispatcher.register_control(AskAudit, self._handle_request)

    async def find(self, query: AuditQuery, timeout_s: float) -> list[AuditFindings]:
        """Search the log of every machine, and return one result for each, even if it could not be searched."""
        machines = self._one_node_per_machine()
        found = await query_each(
            lambda name: self._findings(name, query, timeout_s),
            machines.values(),
            timeout_s,
            # This result stands in for a node that there was no time to ask.
            lambda name: AuditFindings(name, (), NOT_ASKED, Unreached(name, "not_asked", NOT_ASKED)),
        )
        # Report a node that could not be searched only if the mesh still expects an answer from it.
        found = [
            findings
            for findings in found
            if findings.unreached is None or self._propagation.is_awaited(findings.node_id)
        ]

        # Drop duplicates, because nodes with unrelated names may still share a machine and its log.
        seen: set[AuditEntry] = set()
        for index, findings in enumerate(found):
            found[index] = replace(findings, entries=tuple(entry for entry in findings.entries if entry not in seen))
            seen.update(findings.entries)

        # Also report the machines that belong to the mesh, but have no node that could be asked.
        off = {
            machine.name
            for machine in await self._propagation.expected()
            # A CA machine can have additional names. ``home`` is then its main name.
            if machines.keys().isdisjoint((machine.name, machine.home))
        }
        return [
            *found,
            *(
                AuditFindings(name, (), IS_DISCONNECTED, Unreached(name, "off", IS_DISCONNECTED))
                for name in sorted(off)
            ),
        ]

    def _one_node_per_machine(self) -> dict[str, str]:
        """Map each machine to the node that is asked for its log."""
        own = self._runtime.node_id
        # Nodes that are up come first, then suspected ones, then disconnected ones.
        machines = {machine_of(own): own}
        for record in (*self._registry.records_up(), *self._registry.table.present_records()):
            if not record.client:
                machines.setdefault(machine_of(record.node_id), record.node_id)
        for node in self._registry.nodes(NodeStatus.DISCONNECTED):
            if not (node.is_client or node.has_left):
                machines.setdefault(machine_of(node.node_id), node.node_id)
        return machines

    async def _findings(self, node_id: str, query: AuditQuery, timeout_s: float) -> AuditFindings:
        if node_id == self._runtime.node_id:
            return _findings_of(node_id, *await self._search(query))
        if not self._registry.is_alive(node_id):
            return _findings_of(node_id, (), IS_DISCONNECTED, "off")
        # The entries arrive newest first.
        entries: list[bytes] = []

        def make_request(request_id: int) -> AskAudit:
            return AskAudit(request_id, query.words, query.since_ms, query.until_ms, query.refused)

        def collect(report: AuditReport) -> bool:
            if len(entries) < MAX_FOUND:
                entries.extend(report.entries)
            return report.is_last

        try:
            async with asyncio.timeout(timeout_s):
                last = await self._rpc.call(node_id, make_request, AuditReport, collect)
                return _findings_of(node_id, entries, last.error)
        except TimeoutError:
            return _findings_of(node_id, entries, f"it did not answer within {timeout_s:g} s", "silent")
        except NetworkError as error:
            return _findings_of(node_id, entries, str(error))

    # -- for other nodes -----------------------------------------------------------------------------------------------

    def _handle_request(self, reply_to: Outbox, request: AskAudit) -> None:
        self._runtime.tasks.spawn(self._answer(reply_to, request))

    async def _answer(self, reply_to: Outbox, request: AskAudit) -> None:
        if self._runtime.access.may(reply_to.origin.node_id, Act.ADMINISTER):
            query = AuditQuery(request.words, request.since_ms, request.until_ms, request.refused)
            entries, error_text = await self._search(query)
        else:
            entries = []
            error_text = explain_refusal(reply_to.origin.node_id, Act.ADMINISTER, "")
        if reply_to.closed is None:
            for part in _parts(entries):
                reply_to.append_control(AuditReport(request.request_id, part, is_last=False))
            reply_to.append_control(AuditReport(request.request_id, [], error=error_text[:MAX_DETAIL_CHARS]))

    async def _search(self, query: AuditQuery) -> tuple[list[bytes], str]:
        """The matching entries of this machine, the newest first, and the reason if some are missing, or ""."""
        files = self._files
        if files is None:
            return [], "it keeps no audit log"
        async with self._searching:
            try:
                return await in_thread(_newest_matches, files, query)
            except KeystoreError as error:
                return [], str(error)


def _newest_matches(files: AuditFiles, query: AuditQuery) -> tuple[list[bytes], str]:
    # One extra entry shows whether the log has more matches than are returned.
    found = deque(query.find(files.entries()), maxlen=MAX_FOUND + 1)
    reported: list[bytes] = []
    room = MAX_BYTES
    while found and len(reported) < MAX_FOUND and room > 0:
        reported.append(_encoded(found.pop()))
        room -= len(reported[-1])
    return reported, MORE if found else ""


def _encoded(entry: AuditEntry) -> bytes:
    """Encode an entry as JSON, without its proof, which only ``zmesh audit verify`` needs.

    An entry that does not fit into a report is shortened. That can happen because JSON needs six bytes for each control
    character.
    """
    data = encode_json(replace(entry, proof=b""))
    if len(data) <= REPORT_BYTES - HEADER_BYTES:
        return data
    return encode_json(replace(entry, proof=b"", who=entry.who[:100], target=entry.target[:100], rule="", detail=""))


def _findings_of(node_id: str, entries: Sequence[bytes], error_text: str, cause: Cause = "refused") -> AuditFindings:
    """Build a node's result, oldest entry first. An error marks the node as unreached."""
    # ``MORE`` is no failure: it only says that the log has more matches than were returned.
    unreached = Unreached(node_id, cause, error_text) if error_text not in ("", MORE) else None
    return AuditFindings(node_id, tuple(_decoded(entries))[::-1], error_text, unreached)


def _decoded(entries: Sequence[bytes]) -> Iterator[AuditEntry]:
    for data in entries:
        try:
            yield decode_entry(data)
        except msgspec.MsgspecError:
            # One unreadable entry must not hide the others.
            continue


def _parts(entries: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Split entries into lists that each fit into a report."""
    part: list[bytes] = []
    room = REPORT_BYTES
    for data in entries:
        room -= len(data) + HEADER_BYTES
        if room < 0:
            yield part
            part = []
            room = REPORT_BYTES - len(data) - HEADER_BYTES
        part.append(data)
    yield part
