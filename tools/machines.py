"""The commands that found a mesh, invite machines, and take them out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import zmesh
import zmesh.security
from zmesh.config import parse_peer_address
from zmesh.errors import KeystoreError
from zmesh.model import (
    now_ms,
)
from zmesh.tools.commands import CommandContext, in_rows
from zmesh.tools.console import Report
from zmesh.tools.options import (
    Argument,
    ClientChoice,
    Reports,
    disk_command,
    keystore_of,
    local_addresses,
    network_command,
    seconds,
    whole_number,
)
from zmesh.tools.output import (
    INVITATION_S,
    clock_time,
    next_machine,
)

if TYPE_CHECKING:
    from zmesh.security import Administration, Outcome, Ruling


# -- founding a mesh, inviting machines --------------------------------------------------------------------------------

DEFAULT_MESH = "default"
DEFAULT_VALID_S = 3600


@disk_command("init", "found a mesh on this machine, as 'zmesh-node' does by itself")
def init(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    mesh = config.mesh or DEFAULT_MESH  # not config.mesh_name, which is an existing mesh
    keystore = zmesh.security.Keystore(config.home, mesh)
    keystore.found(now_ms())
    mesh_id = keystore.mesh_id()
    lines = [
        f"founded the mesh {mesh!r} (id {mesh_id}); its keys are in {config.home / mesh}",
        "next: start 'zmesh-node', and run 'zmesh invite' for each further machine",
    ]
    return [Report("founded", lines, {"mesh": mesh, "mesh_id": mesh_id, "directory": str(config.home / mesh)})]


def invite_on_disk(
    choice: ClientChoice,
    valid: float,
    machines: int,
    address: Sequence[str] | None,
    name: str | None,
    role: Sequence[str] | None,
) -> list[Report]:
    """Prints only the join string, for scripts."""
    config = choice.network_config()
    authority = keystore_of(config).authority()
    addresses = address or local_addresses(config)
    if not addresses:
        raise KeystoreError(
            "no node runs here that could let the new machine in: start 'zmesh-node', or give a node's --address"
        )
    join = authority.create_invitation(
        now_ms(), int(valid * 1000), addresses, free_name=name, roles=role or (), machines=machines
    )
    return [Report("invitation", [join], {"join": join, "valid_s": valid, "addresses": list(addresses)})]


def _parse_address(text: str) -> str:
    parse_peer_address(text)
    return text


@network_command(
    "invite",
    "print a join string, good once, for 'zmesh-node --join' on the next machine",
    Argument(
        "--valid", "how long the string is good for (default: 3600)", "SECONDS", seconds, {"default": DEFAULT_VALID_S}
    ),
    Argument("--machines", "how many machines can join with it (default: 1)", "N", whole_number, {"default": 1}),
    Argument(
        "--address",
        "an address of this mesh that the new machine can reach; may be repeated (default: this machine's nodes)",
        "tcp://HOST:PORT",
        _parse_address,
        {"action": "append"},
    ),
    Argument("--name", "give this name back to a machine that has lost its keys", "NAME"),
    Argument("--role", "a role for the new machine, such as guest; may be repeated", "ROLE", str, {"action": "append"}),
    on_disk=invite_on_disk,
)
async def invite(context: CommandContext) -> Reports:
    join = context.network.invite(INVITATION_S)
    yield Report("invitation", next_machine(join), {"join": join, "valid_s": INVITATION_S})


# -- revoking machines -------------------------------------------------------------------------------------------------

MACHINE = Argument("node", "a machine's name, or the fingerprint of its key", "NODE")


def _on_this_disk(
    choice: ClientChoice, decide: Callable[[Administration], Outcome], tell: Callable[[Outcome], Report]
) -> list[Report] | None:
    """Decide with the data on this machine; None if only the mesh knows the node."""
    config = choice.network_config()
    keystore = keystore_of(config)
    desk = keystore.administration()
    try:
        report = tell(decide(desk))
    except zmesh.security.UnknownNode:
        return None
    if not keystore.running():
        return [
            report,
            Report("", ["the other nodes do not know this yet, because no node runs here: start 'zmesh-node'"]),
        ]
    return [report]


def _revoked(node: str) -> Callable[[Outcome], Report]:
    def tell(outcome: Outcome) -> Report:
        name = outcome.rulings[0].name or node
        lines = [
            f"{name} is taken out of the mesh: every node ends its connections with it, and admits it no more",
            f"by mistake? 'zmesh reinstate {name}'. For a new installation: 'zmesh invite --name {name}'",
        ]
        if outcome.must_join_again:
            again = ", ".join(outcome.must_join_again)
            lines.append(f"machines that it had let in must join again: {again}. Invite those that you know")
        return Report("revoked", lines, {"node_id": name, "must_join_again": list(outcome.must_join_again)})

    return tell


def revoke_on_disk(choice: ClientChoice, node: str) -> list[Report] | None:
    return _on_this_disk(choice, lambda desk: desk.revoke(node, {}, now_ms()), _revoked(node))


@network_command("revoke", "take a machine out of the mesh: lost, stolen, sold", MACHINE, on_disk=revoke_on_disk)
async def revoke(context: CommandContext, node: str) -> Reports:
    await context.until_settled()
    yield _revoked(node)(await context.network.revoke(node))


def _reinstated(outcome: Outcome) -> Report:
    names = [ruling.name or zmesh.security.key_label(ruling) for ruling in outcome.rulings]
    return Report("reinstated", [f"{', '.join(names)} may come back, with the keys that it has"], {"nodes": names})


def reinstate_on_disk(choice: ClientChoice, node: str) -> list[Report] | None:
    return _on_this_disk(choice, lambda desk: desk.reinstate(node, now_ms()), _reinstated)


@network_command("reinstate", "let a machine in again that was revoked by mistake", MACHINE, on_disk=reinstate_on_disk)
async def reinstate(context: CommandContext, node: str) -> Reports:
    yield _reinstated(await context.network.reinstate(node))


@disk_command("revoked", "list the machines that were taken out of the mesh")
def revoked(choice: ClientChoice) -> list[Report]:
    config = choice.network_config()
    found = zmesh.security.revocations(keystore_of(config).rulings())

    def row(ruling: Ruling) -> list[str]:
        return [
            ruling.name or zmesh.security.key_label(ruling),
            clock_time(ruling.at_ms),
            f"on {ruling.by}" if ruling.by else "",
        ]

    def fields(ruling: Ruling) -> dict[str, object]:
        return {"node_id": ruling.name, "at_ms": ruling.at_ms, "by": ruling.by}

    return list(in_rows("revoked", found, row, fields)) or [Report("", ["nobody"])]
