"""``zmesh authority``, which manages the mesh's certificate authority: who may admit and revoke machines."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from zmesh.base.model import if_ca_is_lost, now_ms
from zmesh.base.text_files import decode_text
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
from zmesh.tools.framework.output import decision_reports

if TYPE_CHECKING:
    from zmesh import (
        AuthorityMember,
    )


MEMBER = Argument("node", "the name of a machine", "NODE")


@network_command(
    "authority list",
    "list the machines that act as a certificate authority (CA), and so can admit and revoke machines and renew "
    "certificates",
)
async def authority_list(context: CommandContext) -> Reports:
    await context.wait_for_sync()

    def row(holder: AuthorityMember) -> list[str]:
        what = "root CA" if holder.is_founding else "delegated CA"
        return [holder.node_id, what, "" if holder.is_there else "offline"]

    # List each machine once: ``desk``, but not its additional nodes, such as ``desk/2``.
    found = [holder for holder in context.network.authority() if "/" not in holder.node_id]
    if not found:
        absence = "no CA machine is reachable: start a node on the machine that created the mesh"
        yield Report("", [absence, if_ca_is_lost(context.network.config.home)])
    for report in table_reports("authority", found, row):
        yield report


@network_command(
    "authority give",
    "delegate the certificate authority (CA) to another machine, so that it can invite and revoke machines while the "
    "root CA is offline",
    MEMBER,
)
async def authority_give(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    outcome = await context.network.give_authority(node, timeout_s=context.timeout_s)
    # ``signed_again`` adds a line if the root CA has signed the policy again. ``outcome.reach`` says which nodes have
    # confirmed the change.
    lines = [f"{node} is now a delegated CA, for five years", *signed_again(outcome, node)]
    given = Report("authority_given", lines, {"node_id": node})
    for report in decision_reports(given, outcome.reach):
        yield report


@network_command("authority take", "remove a machine's CA delegation; the machine stays in the mesh", MEMBER)
async def authority_take(context: CommandContext, node: str) -> Reports:
    await context.wait_for_sync()
    outcome = await context.network.take_authority(node, timeout_s=context.timeout_s)
    lines = [f"{node} is no longer a delegated CA"]
    if any(holder.node_id == node and holder.is_founding for holder in context.network.authority()):
        lines = [f"{node} has the root CA key, which cannot be withdrawn: it keeps all its rights"]
    lines += signed_again(outcome, node)
    if outcome.must_join_again:
        lines.append(
            f"the machines that it admitted must join again: {', '.join(outcome.must_join_again)}. Invite them with "
            "'zmesh invite'"
        )
    fields = {"node_id": node, "must_join_again": list(outcome.must_join_again)}
    for report in decision_reports(Report("authority_taken", lines, fields), outcome.reach):
        yield report


@disk_command("authority recovery", "print the root CA key as a recovery code; write it down and store it securely")
def authority_recovery(settings: ClientSettings) -> list[Report]:
    config = settings.network_config()
    code = keystore_of(config).recovery_code()
    lines = [
        code,
        "anyone with this code controls the mesh: keep it on paper, not on a computer",
        "if this machine is lost, run 'zmesh authority restore CODE' on another machine of the mesh",
    ]
    return [Report("recovery", lines, {"code": code})]


@disk_command(
    "authority restore",
    "restore the root CA key on this machine from a recovery code",
    Argument("code", "the code from 'zmesh authority recovery'; - reads it from standard input", "CODE"),
    Argument(
        "--new-strong-store",
        "also create a new, empty Raft store; use this only if no machine has the old one any more",
        options=SWITCH,
    ),
)
def authority_restore(settings: ClientSettings, code: str, new_strong_store: bool) -> list[Report]:
    config = settings.network_config()
    # A line of UTF-16 may end within a character. The code's checksum detects any byte that matters.
    typed = decode_text(sys.stdin.buffer.readline(), errors="ignore") if code == "-" else code
    keystore_of(config).restore_authority(typed, now_ms(), new_strong_store=new_strong_store)
    lines = ["this machine now has the root CA key; running nodes will start using it within seconds"]
    if new_strong_store:
        lines.append("restart a node on this machine: it creates the new Raft store on first use")
    return [Report("authority_restored", lines, {"mesh": config.mesh_name})]
