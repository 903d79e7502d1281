"""``zmesh authority``, which manages the mesh's certificate authority: who may admit and revoke machines."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from zmesh.base.model import now_ms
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
from zmesh.tools.framework.output import decision_reports

if TYPE_CHECKING:
    from zmesh import (
        AuthorityMember,
    )


MEMBER = Argument("node", "the name of a member", "NODE")


@network_command(
    "authority list", "list the machines that can let others in, renew their certificates and take them out"
)
async def authority_list(context: CommandContext) -> Reports:
    await context.wait_for_sync()

    def row(holder: AuthorityMember) -> list[str]:
        what = "has the founding key" if holder.is_founding else "has a share"
        return [holder.node_id, what, "" if holder.is_there else "not there now"]

    found = [holder for holder in context.network.authority() if "/" not in holder.node_id]
    if not found:
        yield Report("", ["no such machine can be reached: start the one that founded the mesh"])
    for report in table_reports("authority", found, row):
        yield report


@network_command("authority give", "let another machine invite and revoke too, while the founding one is away", MEMBER)
async def authority_give(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    outcome = await context.network.give_authority(node, timeout_s=context.timeout_s)
    given = Report("authority_given", [f"{node} holds the authority too, for five years"], {"node_id": node})
    for report in decision_reports(given, outcome.reach):
        yield report


@network_command("authority take", "take a member's share back; it stays a member", MEMBER)
async def authority_take(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    outcome = await context.network.take_authority(node, timeout_s=context.timeout_s)
    lines = [f"{node} has no share in the authority any more"]
    if any(holder.node_id == node and holder.is_founding for holder in context.network.authority()):
        lines = [f"{node} has the founding key, which cannot be taken back: it may still do everything"]
    if outcome.must_join_again:
        lines.append(f"it had let in {', '.join(outcome.must_join_again)}: invite them again")
    fields = {"node_id": node, "must_join_again": list(outcome.must_join_again)}
    for report in decision_reports(Report("authority_taken", lines, fields), outcome.reach):
        yield report


@disk_command("authority recovery", "print the founding key as a code to write down and lock away")
def authority_recovery(settings: ClientSettings) -> list[Report]:
    config = settings.network_config()
    code = keystore_of(config).recovery_code()
    lines = [
        code,
        "whoever has this code controls the mesh: keep it on paper, and on no machine",
        "if this machine is lost: 'zmesh authority restore CODE' on another member",
    ]
    return [Report("recovery", lines, {"code": code})]


@disk_command(
    "authority restore",
    "put the founding key on this machine, by the code that was written down",
    Argument("code", "as 'zmesh authority recovery' printed it; - reads it from standard input", "CODE"),
    Argument(
        "--new-strong-store",
        "also start a new, empty strong store: only if no machine has the old one any more",
        options=SWITCH,
    ),
)
def authority_restore(settings: ClientSettings, code: str, new_strong_store: bool) -> list[Report]:
    config = settings.network_config()
    typed = sys.stdin.readline() if code == "-" else code
    keystore_of(config).restore_authority(typed, now_ms(), new_strong_store=new_strong_store)
    lines = ["this machine has the founding key now: nodes that run here use it within seconds"]
    if new_strong_store:
        lines.append("restart a node here: it creates the new strong store when that is first used")
    return [Report("authority_restored", lines, {"mesh": config.mesh_name})]
