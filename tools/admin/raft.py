"""``zmesh raft``, which shows and manages the Raft voters and the leader of the Raft store."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from zmesh.base.model import show_count
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import SWITCH, Argument, Reports, network_command
from zmesh.tools.framework.output import table

if TYPE_CHECKING:
    from zmesh import (
        StrongMember,
        StrongStatus,
    )


@network_command("raft status", "show the Raft leader and voters, and how full the store and the job queues are")
async def raft_status(context: CommandContext) -> Reports:
    from zmesh.node.network import functions_of  # 'zmesh --help' does not import the library

    network = context.network
    report = Report("raft", ["this mesh uses etcd instead of the Raft store"], {})
    # The setting ``strong`` selects an external store, etcd. Without it, the mesh uses Raft.
    if network.config.strong is None:
        status = await network.state.strong_status(timeout_s=context.timeout_s)
        report = _raft_report(status)
        # ``absence`` says why the store is unavailable. Without a working store, there is no usage to add.
        if status.absence or not status.voters:
            yield report
            return
    usage = await network.state.strong_usage(timeout_s=context.timeout_s)
    try:
        queues = await functions_of(network).jobs.queues()
    except ImportError:  # The core runs without ``zmesh.functions``.
        queues = {}
    lines = [*report.lines, f"the store uses {usage}"]
    lines += [f"  the job queue of {name} uses {queue}" for name, queue in queues.items() if queue.used_bytes]
    yield Report("raft", lines, {**report.fields, **msgspec.to_builtins({"usage": usage, "queues": queues})})


@network_command("raft snapshot", "make all replicas write a snapshot and compact their logs")
async def raft_snapshot(context: CommandContext) -> Reports:
    yield _raft_report(await context.network.state.strong_snapshot(timeout_s=context.timeout_s))


@network_command(
    "raft transfer",
    "transfer leadership to another voter, for example before maintenance",
    Argument("to", "the new leader (default: the most up-to-date one)", "NODE", options={"nargs": "?", "default": ""}),
)
async def raft_transfer(context: CommandContext, to: str) -> Reports:
    yield _raft_report(await context.network.state.strong_transfer(to, timeout_s=context.timeout_s))


_VOTER = Argument("node", "the node's name, as 'zmesh members' lists it", "NODE")


@network_command("raft add", "make a node a Raft voter whenever it is running; another voter may be demoted", _VOTER)
async def raft_add(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, True, timeout_s=context.timeout_s))


@network_command(
    "raft remove", "remove a node from the Raft voters, until you run 'raft auto' or 'raft add' for it", _VOTER
)
async def raft_remove(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, False, timeout_s=context.timeout_s))


@network_command(
    "raft auto",
    "undo 'raft add' or 'raft remove', so that the mesh decides automatically whether the node is a voter",
    _VOTER,
)
async def raft_auto(context: CommandContext, node: str) -> Reports:
    yield _raft_report(await context.network.state.strong_set_voter(node, None, timeout_s=context.timeout_s))


@network_command(
    "raft recover",
    "restart the Raft store from the most up-to-date surviving replica, after a majority of the voters is permanently "
    "lost",
    Argument("--dry-run", "only show which replica would be used, and what may be lost", options=SWITCH),
    has_prompt_options=True,
)
async def raft_recover(context: CommandContext, dry_run: bool) -> Reports:
    result = await context.network.recover_store(dry_run=dry_run, timeout_s=context.timeout_s)
    verb = "recovered" if result.is_done else "would recover"
    noun = "key" if result.keys == 1 else "keys"
    lines = [
        f"{verb} the store from the replica on {result.source}: {result.keys:,} {noun} at revision {result.revision}",
        f"surviving replicas: {', '.join(result.survivors)}",
        f"lost voters: {', '.join(result.lost_voters)}",
        (
            f"may be lost: writes after revision {result.revision} that only the lost voters had. Jobs may repeat "
            "steps that were recorded in them"
        ),
    ]
    if result.is_done:
        lines.append(
            "next: run 'zmesh forget MACHINE' for each lost machine, and add machines until 'zmesh raft status' shows "
            "three voters"
        )
    yield Report("store_recovery", lines, msgspec.to_builtins(result))


def _raft_report(status: StrongStatus) -> Report:
    fields = msgspec.to_builtins(status)
    if not status.voters:
        line = "there is no Raft store yet: it is created when a job, strong key, lock or election is first used"
        return Report("raft", [line], fields)
    head = f"led by {status.leader}" if status.leader else "no leader"
    rows = [_raft_row(member, "voter", status) for member in status.voters]
    rows += [_raft_row(member, "learner", status) for member in status.learners]
    log = f"log from {status.first_index} to {status.last_index}, committed to {status.commit_index}"
    lines = [
        f"{head} (term {status.term}, reported by {status.node_id})",
        *(f"  {line}" for line in table(rows)),
        f"{show_count(status.keys, 'key')} at revision {status.revision}",
        f"{log}, snapshot at {status.snapshot_index}",
    ]
    if status.added:
        lines.append(f"added by 'zmesh raft add': {', '.join(status.added)}")
    if status.removed:
        lines.append(f"removed by 'zmesh raft remove': {', '.join(status.removed)}")
    if status.absence:
        lines.append(status.absence)
    return Report("raft", lines, fields)


def _raft_row(member: StrongMember, voter_or_learner: str, status: StrongStatus) -> list[str]:
    if member.node_id == status.leader:
        return [member.node_id, voter_or_learner, "leads"]
    # ``role`` is that of the reporting node. Only the leader knows how far behind the others are.
    if status.role != "leader":
        return [member.node_id, voter_or_learner, ""]
    behind = status.last_index - member.match_index
    noun = "entry" if behind == 1 else "entries"
    return [member.node_id, voter_or_learner, f"{behind:,} {noun} behind, last contact {member.silent_s:.1f} s ago"]
