"""``zmesh invite``, which creates, lists and withdraws invitations.

An invitation lets new machines join the mesh. The user receives it as a *join string*, a secret for ``zmesh-node
--join``.

The command has three entry points. In a shell, ``invite_on_disk`` runs first, and returns None if it needs the mesh.
``invite`` then runs on a node; it also serves the node's prompt. ``invite_alone`` is the fallback if no node answers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

import zmesh.security
from zmesh.base.config import parse_peer_address
from zmesh.base.model import now_ms
from zmesh.errors import KeystoreError, UsageError
from zmesh.security.propagation import some_of
from zmesh.tools.admin.machines import NO_NODE, can_reach_mesh, decide_alone, decide_on_disk
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.context import CommandContext
from zmesh.tools.framework.options import (
    SWITCH,
    Argument,
    ClientSettings,
    Reports,
    keystore_of,
    network_command,
    seconds,
    whole_number,
)
from zmesh.tools.framework.output import (
    INVITATION_S,
    clock_time,
    decision_reports,
    next_machine,
    relayed_authority_warning,
    table,
    unreached_reports,
    warning_reports,
)

if TYPE_CHECKING:
    from zmesh.base.config import NetworkConfig
    from zmesh.security import InventoryListing, InvitationStatus, Outcome


# One invitation contains at most this many addresses.
MAX_ADDRESSES = 16


class InvitationOptions(msgspec.Struct, frozen=True):
    """The options for a new invitation."""

    valid: float = INVITATION_S
    machines: int = 1
    address: Sequence[str] | None = None
    name: str | None = None
    role: Sequence[str] | None = None
    ephemeral: bool = False


def _check_exclusive(is_list: bool, withdraw: str | None, options: InvitationOptions) -> None:
    if (is_list or withdraw is not None) and options != InvitationOptions():
        raise UsageError("--list and --withdraw do not create an invitation, and cannot be combined with its options")


def invite_on_disk(
    settings: ClientSettings, is_list: bool, withdraw: str | None, **options: Any
) -> Iterable[Report] | None:
    """Execute ``invite`` in a shell. A new invitation is printed as only its join string, for scripts."""
    _check_exclusive(is_list, withdraw, InvitationOptions(**options))
    if withdraw is not None:
        # Withdraw it in this machine's files, or return None if the mesh can be reached and so must be told.
        return decide_on_disk(settings, lambda admin: admin.withdraw(withdraw, now_ms()), _withdrawal_reports)
    if is_list:
        return None if can_reach_mesh(settings) else invite_alone(settings, is_list, withdraw)
    config = settings.network_config()
    return _create_invitation(
        config, InvitationOptions(**options), _external_addresses(config)[:MAX_ADDRESSES], for_scripts=True
    )


def _external_addresses(config: NetworkConfig) -> list[str]:
    """The addresses of this machine's nodes, without the loopback addresses that they add for each other."""
    keystore = keystore_of(config)
    if not keystore.exists():
        return []
    addresses: list[str] = []
    for node in keystore.running():
        # The first address is always kept, because a node may listen only on loopback.
        addresses += node.addresses[:1]
        addresses += [address for address in node.addresses[1:] if not address.startswith("tcp://127.0.0.1:")]
    return addresses


def invite_alone(settings: ClientSettings, is_list: bool, withdraw: str | None, **options: Any) -> Iterable[Report]:
    """Withdraw or list invitations without a node, using only this machine's files."""
    if withdraw is not None:
        return decide_alone(settings, lambda admin: admin.withdraw(withdraw, now_ms()), _withdrawal_reports)
    return _listing_reports(keystore_of(settings.network_config()).inventory().alone(now_ms(), NO_NODE))


def _parse_address(text: str) -> str:
    """Validate an address, and return it unchanged."""
    parse_peer_address(text)
    return text


@network_command(
    "invite",
    "create a join string (a secret invitation) for 'zmesh-node --join' on a new machine, or list or withdraw "
    "invitations",
    Argument(
        "--valid",
        "how long the join string is valid: 600, 2h, 7d (default: 1h)",
        "SECONDS",
        seconds,
        {"default": 3600},  # The default must equal ``INVITATION_S``.
    ),
    Argument("--machines", "how many machines can join with it (default: 1)", "N", whole_number, {"default": 1}),
    Argument(
        "--address",
        "the address of a node that the new machine can reach; may be repeated (default: this machine's nodes)",
        "tcp://HOST:PORT",
        _parse_address,
        {"action": "append"},
    ),
    Argument("--name", "let the new machine reuse this name, for example after it has lost its keys", "NAME"),
    Argument("--role", "a role of the policy, such as guest; may be repeated", "ROLE", str, {"action": "append"}),
    Argument(
        "--ephemeral",
        "admit short-lived machines, such as containers: they never become Raft voters, and are removed from the mesh "
        "after they stop",
        options=SWITCH,
    ),
    # The arguments in a tuple are mutually exclusive.
    (
        Argument(
            "--list", "list the invitations, and the machines that used them", options=SWITCH | {"dest": "is_list"}
        ),
        Argument("--withdraw", "withdraw an invitation, by its id or its join string", "ID"),
    ),
    on_disk=invite_on_disk,
    alone=invite_alone,
    has_prompt_options=True,
)
async def invite(
    context: CommandContext, is_list: bool = False, withdraw: str | None = None, **options: Any
) -> Reports:
    _check_exclusive(is_list, withdraw, InvitationOptions(**options))
    network = context.network
    reports: Iterable[Report]
    if withdraw is not None:
        await context.wait_for_sync()
        reports = _withdrawal_reports(await network.withdraw_invitation(withdraw, timeout_s=context.timeout_s))
    elif is_list:
        await context.wait_for_sync()
        reports = _listing_reports(await network.inventory(context.timeout_s))
    else:  # at the prompt
        addresses = network.info().addresses[:MAX_ADDRESSES]
        reports = await asyncio.to_thread(
            _create_invitation, context.config, InvitationOptions(**options), addresses, for_scripts=False
        )
    for report in reports:
        yield report


def _create_invitation(
    config: NetworkConfig, options: InvitationOptions, own_addresses: Sequence[str], *, for_scripts: bool
) -> list[Report]:
    """Create an invitation. ``own_addresses`` are used unless --address is given."""
    from zmesh.security.ca.inventory import OMIT_ROLE, check_new_roles, role_warnings

    keystore = keystore_of(config)
    authority = keystore.authority()
    addresses = options.address or own_addresses
    roles = options.role or ()
    rulings = keystore.rulings()
    check_new_roles(roles, rulings, otherwise=OMIT_ROLE)
    if not addresses:
        raise KeystoreError(
            "no node is running here to admit the new machine: start 'zmesh-node', or pass a node's --address"
        )
    join = authority.create_invitation(
        now_ms(),
        int(options.valid * 1000),
        addresses,
        free_name=options.name,
        roles=roles,
        machines=options.machines,
        ephemeral=options.ephemeral,
    )
    relays = [] if options.address else [relay for node in keystore.running() for relay in node.relays]
    warnings = [*role_warnings(roles, rulings), *relayed_authority_warning(relays)]
    label = zmesh.security.parse_join_string(join).label
    fields = {"join": join, "id": label, "valid_s": options.valid, "addresses": list(addresses), "warnings": warnings}
    # ``next_machine`` returns the command to run on the new machine, and a line about its validity.
    if for_scripts:
        lines = [join]
    elif options == InvitationOptions():
        lines = next_machine(join)
    else:
        lines = next_machine(join)[:1]  # the second line describes the default options
    return [Report("invitation", lines, fields), *warning_reports(warnings)]


def _listing_reports(listing: InventoryListing) -> Iterator[Report]:
    headings = ["ID", "STATE", "CREATED ON", "UNTIL", "ROLES", "USED BY"]
    lines = table([headings, *map(_row, listing.invitations)]) if listing.invitations else ["no invitations"]
    yield Report("invitations", lines, {"invitations": msgspec.to_builtins(listing.invitations)})
    yield from unreached_reports(listing.reach)


def _row(invitation: InvitationStatus) -> list[str]:
    state = _state_of(invitation)
    if invitation.is_ephemeral:
        state += ", ephemeral"
    users = [some_of(invitation.used_by)]
    if invitation.has_unknown_users:
        users.append("forgotten machines" if invitation.is_ephemeral else "possibly others")
    used_by = ", ".join(filter(None, users)) or "-"
    roles = ", ".join(invitation.roles) or "-"
    return [invitation.id, state, invitation.by or "?", clock_time(invitation.expires_ms), roles, used_by]


def _state_of(invitation: InvitationStatus) -> str:
    if not invitation.left:
        return "used"
    if invitation.is_withdrawn:
        return "withdrawn"
    if invitation.is_open:
        return f"open, uses left: {invitation.left}"
    return "expired"


def _withdrawal_reports(outcome: Outcome) -> Iterator[Report]:
    (invitation,) = outcome.withdrawn
    lines = [f"withdrew the invitation {invitation.id} of {invitation.by or 'this machine'}"]
    if invitation.used_by:
        users = some_of(invitation.used_by)
        lines.append(f"machines that joined with it remain members unless you revoke them: {users}")
    return decision_reports(
        Report("invitation_withdrawn", lines, msgspec.to_builtins(invitation)), outcome.reach, outcome.warnings
    )
