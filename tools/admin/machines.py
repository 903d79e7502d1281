"""The commands that create a mesh, list its machines, change their roles, and revoke, reinstate or forget them.

Each change to a machine, such as a revocation, is a *decision* that the certificate authority signs, and that all nodes
must learn of. Normally, a running node makes the decision and sends it to the others. If no node can be reached,
``decide_alone`` stores the decision on this machine, and the next node that starts here sends it.

So each such command has three entry points. In a shell, ``on_disk`` runs first, and returns None if the mesh should be
joined. The async function then runs on a node. ``alone`` is the fallback if no node answers.

Each way yields an ``Outcome``. Its ``rulings`` are the signed decisions, and its ``reach`` says which nodes have
learned of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

import zmesh.security
from zmesh.base.model import now_ms
from zmesh.errors import UsageError
from zmesh.security.propagation import some_of
from zmesh.tools.admin.policy import signed_again
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext, table_reports
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    disk_command,
    keystore_of,
    network_command,
)
from zmesh.tools.framework.output import clock_time, decision_reports, table, unreached_reports, warning_reports

if TYPE_CHECKING:
    from zmesh.security.ca.administration import Administration, Outcome
    from zmesh.security.ca.inventory import InventoryListing, Machine
    from zmesh.security.propagation import Reach
    from zmesh.security.protocol.rulings import Ruling

DEFAULT_MESH = "default"
NO_NODE = "no node is running on this machine, or none responds: start 'zmesh-node'"
SILENT_NODE_NOTE = "is running on this machine but not responding: it will load the change from disk when it resumes"
MACHINE = Argument("node", "a machine's name, or the fingerprint of its key", "NODE")


@disk_command("init", "create a mesh on this machine ('zmesh-node' does this automatically)")
def init(settings: ClientSettings) -> list[Report]:
    from zmesh.security.keystore import Keystore

    config = settings.network_config()
    # ``config.mesh_name`` is no use here, because it would name an existing mesh.
    mesh = config.mesh or DEFAULT_MESH
    keystore = Keystore(config.home, mesh)
    keystore.found(now_ms())
    mesh_id = keystore.mesh_id()
    lines = [
        f"created the mesh {mesh!r} (id {mesh_id}); its keys are in {config.home / mesh}",
        "next: start 'zmesh-node', and run 'zmesh invite' for each additional machine",
    ]
    return [Report("founded", lines, {"mesh": mesh, "mesh_id": mesh_id, "directory": str(config.home / mesh)})]


# -- without a running node --------------------------------------------------------------------------------------------

# Each command below has a ``_*_steps`` helper that returns two functions: one makes the decision, the other reports it.
# They pass no ``certificates`` of present members, because only a running node knows those.
type Decide = Callable[[Administration], Outcome]
type ReportOutcome = Callable[[Outcome], Iterable[Report]]


def can_reach_mesh(settings: ClientSettings) -> bool:
    """Whether a node runs on this machine, or the user has said where to find one."""
    return bool(keystore_of(settings.network_config()).running() or settings.bootstrap or settings.discover)


def decide_on_disk(settings: ClientSettings, decide: Decide, report_outcome: ReportOutcome) -> Iterable[Report] | None:
    """Decide offline if no node can be reached. Returns None if the mesh must be joined.

    Joining is necessary to notify other nodes, or to find a machine that this one does not know.
    """
    keystore = keystore_of(settings.network_config())
    # A machine without the authority fails here, instead of joining the mesh in vain.
    keystore.authority()
    if can_reach_mesh(settings):
        return None
    try:
        return decide_alone(settings, decide, report_outcome)
    except zmesh.security.UnknownNode:
        if keystore.is_alone():
            raise
        return None


def decide_alone(settings: ClientSettings, decide: Decide, report_outcome: ReportOutcome) -> Iterable[Report]:
    """Decide with the data on this machine. The next node that runs here notifies the others."""
    keystore = keystore_of(settings.network_config())
    outcome = decide(keystore.administration())
    # No node has been told, so list as unreached every machine that the decision concerns, and every local node.
    reach = keystore.inventory().untold(outcome.concerns, now_ms(), NO_NODE)
    if silent := [zmesh.security.Unreached(node.node_id, "silent", SILENT_NODE_NOTE) for node in keystore.running()]:
        reach = zmesh.security.Reach(unreached=(*silent, *reach.unreached))
    return report_outcome(replace(outcome, reach=reach))


# -- the inventory -----------------------------------------------------------------------------------------------------

# How long running nodes may take to confirm that they have all decisions.
CHECK_S = 2.0


def machines_alone(settings: ClientSettings) -> Iterator[Report]:
    return _machine_reports(keystore_of(settings.network_config()).inventory().alone(now_ms(), NO_NODE), None)


@network_command(
    "machines",
    "list the admitted machines, online or offline, with their roles, version, last contact and certificate expiry",
    on_disk=lambda settings: None if can_reach_mesh(settings) else machines_alone(settings),
    alone=machines_alone,
    listed_as="machines",
)
async def machines(context: CommandContext) -> Reports:
    """List the machines. The JSON has the fields of ``Machine``, and ``lacks``, a note from ``_SYNC_NOTES``."""
    await context.wait_for_sync()
    network = context.network
    timeout_s = context.timeout_s
    listing, reach = await asyncio.gather(network.inventory(timeout_s), network.reach(min(CHECK_S, timeout_s)))
    for report in _machine_reports(listing, reach):
        yield report


# These notes explain why a machine may lack the latest decisions. The keys are values of ``Unreached.cause``.
_SYNC_NOTES = {
    "silent": "has not confirmed the latest changes",
    "not_stored": "cannot store revocations or policies",
}


def _machine_reports(listing: InventoryListing, reach: Reach | None) -> Iterator[Report]:
    from zmesh.security.ca.inventory import warnings_about

    unreached = reach.unreached if reach else ()
    note_by_machine = {_machine_name(node.node_id): _SYNC_NOTES.get(node.cause, "") for node in unreached}
    notes = ["" if machine.is_revoked else note_by_machine.get(machine.name, "") for machine in listing.machines]
    heads = ["MACHINE", "ROLES", "VERSION", "LAST CONTACT", "CERTIFIED UNTIL", "KEY", "NOTES"]
    head, *lines = table([heads, *map(_machine_row, listing.machines, notes, strict=True)])
    yield Report("", [head if lines else "no machines yet: start 'zmesh-node'"])
    for line, machine, note in zip(lines, listing.machines, notes, strict=True):
        yield Report("machine", [line], {**msgspec.to_builtins(machine), "lacks": note})
    yield from warning_reports(warnings_about(listing.machines))
    yield from unreached_reports(listing.reach)


def _machine_name(name: str) -> str:
    machine, _, _ = name.partition("/")
    return machine


def _last_contact(machine: Machine) -> str:
    if machine.is_there:
        return "now"
    if machine.last_contact_ms:
        return clock_time(machine.last_contact_ms)
    return "never" if machine.admitted_ms else "?"


def _machine_row(machine: Machine, sync_note: str) -> list[str]:
    notes = []
    if machine.is_revoked:
        notes.append("revoked")
    if 0 < machine.expires_ms < now_ms():
        notes.append("expired")
    if machine.is_ephemeral:
        notes.append("ephemeral")
    if machine.has_authority:
        notes.append("CA")
    if machine.home:
        # This entry is only an additional name of the CA machine ``home``.
        notes.append(f"on {machine.home}")
    if sync_note:
        notes.append(sync_note)
    return [
        machine.name or "?",
        "?" if machine.roles is None else ", ".join(machine.roles) or "-",
        machine.version or "?",
        _last_contact(machine),
        clock_time(machine.expires_ms).partition(" ")[0] if machine.expires_ms else "?",
        machine.fingerprint or "?",
        ", ".join(notes),
    ]


# -- roles -------------------------------------------------------------------------------------------------------------


def _chosen_roles(roles: Sequence[str], none: bool) -> list[str]:
    """Parse the given roles. They may be separated by commas, as ``machines`` prints them."""
    found = [role for word in roles for role in word.split(",") if role]
    # Exactly one of the two must be given.
    if bool(found) == none:
        raise UsageError(
            "give the complete list of roles that the machine should have, or pass --none ('zmesh machines' shows its "
            "current roles)"
        )
    return found


def _role_reports(roles: Sequence[str], outcome: Outcome) -> Iterator[Report]:
    name = _machine_name(outcome.rulings[0].name)
    noun = "roles" if len(roles) > 1 else "role"
    roles_text = f"only the {noun} {', '.join(roles)}" if roles else "no role"
    report = Report("roles_set", [f"{name} now has {roles_text}"], {"node_id": name, "roles": list(roles)})
    return decision_reports(report, outcome.reach, outcome.warnings)


def _role_steps(node: str, roles: Sequence[str], none: bool) -> tuple[Decide, ReportOutcome]:
    chosen = _chosen_roles(roles, none)
    return lambda admin: admin.set_roles(node, chosen, certificates={}, now_ms=now_ms()), partial(_role_reports, chosen)


@network_command(
    "role",
    "replace a machine's roles, even while it is offline, as in 'role laptop guest'",
    MACHINE,
    Argument("roles", "the machine's complete new list of roles", "ROLE", options={"nargs": "*"}),
    Argument("--none", "remove all roles", options=SWITCH),
    on_disk=lambda settings, **given: decide_on_disk(settings, *_role_steps(**given)),
    alone=lambda settings, **given: decide_alone(settings, *_role_steps(**given)),
    has_prompt_options=True,
)
async def role(context: CommandContext, node: str, roles: Sequence[str], none: bool) -> Reports:
    chosen = _chosen_roles(roles, none)
    await context.wait_for_sync()
    for report in _role_reports(chosen, await context.network.set_roles(node, chosen, timeout_s=context.timeout_s)):
        yield report


# -- revoking ----------------------------------------------------------------------------------------------------------


def _revocation_reports(node: str, outcome: Outcome) -> Iterator[Report]:
    name = outcome.rulings[0].name or node
    lines = [f"{name} is revoked: other nodes close their connections to it, and refuse new ones"]
    for invitation in outcome.withdrawn:
        used = "used" if name in invitation.used_by else "may have used"
        others = [user for user in invitation.used_by if user != name]
        advice = ""
        if others:
            advice = (
                f". Check that you recognize the other machines that joined with that invitation: {some_of(others)}"
            )
        lines.append(
            f"withdrew the invitation {invitation.id}, which the revoked machine {used} "
            f"(uses left: {invitation.left}){advice}"
        )
    # The root CA may have signed a policy again, so that it replaces any later one from the revoked machine.
    lines += signed_again(outcome, name)
    lines.append(f"to undo this, run 'zmesh reinstate {name}'. To reuse the name, run 'zmesh invite --name {name}'")
    if outcome.must_join_again:
        again = ", ".join(outcome.must_join_again)
        lines.append(f"the machines that it admitted must join again: {again}. Invite those that you trust")
    fields = {
        "node_id": name,
        "must_join_again": list(outcome.must_join_again),
        "withdrawn": msgspec.to_builtins(outcome.withdrawn),
    }
    return decision_reports(Report("revoked", lines, fields), outcome.reach, outcome.warnings)


def _revocation_steps(node: str) -> tuple[Decide, ReportOutcome]:
    return lambda admin: admin.revoke(node, certificates={}, now_ms=now_ms()), partial(_revocation_reports, node)


@network_command(
    "revoke",
    "revoke the certificate of a lost or stolen machine, and withdraw the invitation that the machine joined with",
    MACHINE,
    on_disk=lambda settings, node: decide_on_disk(settings, *_revocation_steps(node)),
    alone=lambda settings, node: decide_alone(settings, *_revocation_steps(node)),
)
async def revoke(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    for report in _revocation_reports(node, await context.network.revoke(node, timeout_s=context.timeout_s)):
        yield report


def _reinstatement_reports(outcome: Outcome) -> Iterator[Report]:
    from zmesh.security.ca.administration import key_label

    names = [ruling.name or key_label(ruling) for ruling in outcome.rulings]
    report = Report(
        "reinstated", [f"{', '.join(names)} is reinstated, and can reconnect with its existing keys"], {"nodes": names}
    )
    return decision_reports(report, outcome.reach)


def _reinstatement_steps(node: str) -> tuple[Decide, ReportOutcome]:
    return lambda admin: admin.reinstate(node, now_ms()), _reinstatement_reports


@network_command(
    "reinstate",
    "undo the revocation of a machine",
    MACHINE,
    on_disk=lambda settings, node: decide_on_disk(settings, *_reinstatement_steps(node)),
    alone=lambda settings, node: decide_alone(settings, *_reinstatement_steps(node)),
)
async def reinstate(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    for report in _reinstatement_reports(await context.network.reinstate(node, timeout_s=context.timeout_s)):
        yield report


@disk_command("revoked", "list the revoked machines")
def revoked(settings: ClientSettings) -> list[Report]:
    from zmesh.security.ca.administration import key_label, revocations

    config = settings.network_config()
    found = revocations(keystore_of(config).rulings())

    def row(ruling: Ruling) -> list[str]:
        return [
            ruling.name or key_label(ruling),
            clock_time(ruling.at_ms),
            f"on {ruling.by}" if ruling.by else "",
        ]

    def fields(ruling: Ruling) -> dict[str, object]:
        return {"node_id": ruling.name, "at_ms": ruling.at_ms, "by": ruling.by}

    return list(table_reports("revoked", found, row, fields)) or [Report("", ["nobody"])]


# -- forgetting --------------------------------------------------------------------------------------------------------


def _removal_reports(outcome: Outcome) -> Iterator[Report]:
    name = _machine_name(outcome.rulings[0].name)
    lines = [
        f"{name} was removed from the mesh: its certificate is no longer valid, and its name can be reused",
        "no invitation was withdrawn, so the machine can join again with any valid join string",
    ]
    return decision_reports(Report("forgotten", lines, {"node_id": name}), outcome.reach, outcome.warnings)


def _removal_steps(node: str) -> tuple[Decide, ReportOutcome]:
    return lambda admin: admin.forget(node, certificates={}, now_ms=now_ms()), _removal_reports


@network_command(
    "forget",
    "remove a decommissioned machine from the mesh, and free its name; unlike 'revoke', this keeps its invitation "
    "valid",
    MACHINE,
    on_disk=lambda settings, node: decide_on_disk(settings, *_removal_steps(node)),
    alone=lambda settings, node: decide_alone(settings, *_removal_steps(node)),
)
async def forget(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    for report in _removal_reports(await context.network.forget(node, timeout_s=context.timeout_s)):
        yield report
