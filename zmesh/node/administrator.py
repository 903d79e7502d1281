"""``Administrator``: a node's use of the mesh's certificate authority, to invite, revoke and apply policies."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import in_thread
from zmesh.base.public import exported_from
from zmesh.base.records import AuthorityPart
from zmesh.errors import KeystoreError, UsageError
from zmesh.messaging.runtime import NodeRuntime
from zmesh.messaging.validation import check_seconds
from zmesh.node.admin.inventory import MeshInventory
from zmesh.node.admin.policy import MeshPolicy
from zmesh.node.admin.propagation import PropagationCheck
from zmesh.node.environment import CertificateIssuer, ControlPlaneApi, NodeHome
from zmesh.node.own_record import OwnRecord
from zmesh.registry.initial_sync import InitialSync
from zmesh.registry.registry import Registry
from zmesh.security import PolicyStatus
from zmesh.security.ca.administration import Administration, Outcome, UnknownNode, ca_rulings
from zmesh.security.ca.inventory import OMIT_ROLE, check_new_roles, role_warnings
from zmesh.security.policy.signed import PolicyOrder
from zmesh.security.policy.terms import term_of

logger = logging.getLogger("zmesh")

MAX_INVITATION_ADDRESSES: Final = 16
# Machines that were admitted together are due for certificate renewal together. For each renewal, the CA rewrites its
# ledger file on the thread that also sends its heartbeats. So the renewals are spread over a period, which grows by
# ``RENEWAL_SPREAD_S`` for each member beyond the first ``UNSPREAD_MEMBERS``.
RENEWAL_SPREAD_S: Final = 0.5
UNSPREAD_MEMBERS: Final = 32

# Signs and stores one decision. It gets the certificates of the members that are up, by name, and the Unix time in ms.
Decide = Callable[[Administration, Mapping[str, bytes], int], Outcome]


@exported_from("zmesh")
class AuthorityMember(msgspec.Struct, frozen=True, kw_only=True):
    """A node that can admit machines, renew their certificates, and remove them from the mesh."""

    node_id: str
    """The node's name."""
    is_founding: bool
    """Whether the node has the root CA key, which grants and withdraws delegations."""
    is_there: bool
    """Whether the node is running, and its heartbeats arrive here."""


class Administrator:
    """Carries out the administrative methods of ``AgentNetwork``. Used on the event loop's thread.

    A decision, such as a revocation or a new policy, takes three steps. First, this machine signs the decision with its
    CA key and stores it, on a thread. The control plane then gossips it to the mesh. Finally the call waits until the
    other nodes confirm that they have it, so that the result can name those that do not.
    """

    def __init__(
        self,
        *,
        home: NodeHome,
        control: ControlPlaneApi,
        runtime: NodeRuntime,
        registry: Registry,
        initial_sync: InitialSync,
        own_record: OwnRecord,
        inventory: MeshInventory,
        policy: MeshPolicy,
        propagation: PropagationCheck,
        tasks: Tasks,
    ) -> None:
        self._home = home
        self._control = control
        self._runtime = runtime
        self._registry = registry
        self._initial_sync = initial_sync
        self._own_record = own_record
        self._inventory = inventory
        self._policy = policy
        self._propagation = propagation
        self._tasks = tasks
        runtime.access.on_policy.append(self._policy_changed)

    def invite(
        self,
        valid_s: float = 3600.0,
        free_name: str | None = None,
        roles: Sequence[str] = (),
        machines: int = 1,
        *,
        ephemeral: bool = False,
    ) -> str:
        """Create a join string, and warn of roles that look mistaken. ``AgentNetwork.invite`` has the options."""
        check_seconds(valid_s=valid_s or 0.0)
        addresses = self._own_record.addresses()[:MAX_INVITATION_ADDRESSES]
        authority = self._home.authority()
        if roles:
            check_new_roles(roles, self._home.open_rulings(), otherwise=OMIT_ROLE)
        join_string = authority.create_invitation(
            self._runtime.wall_ms(),
            int(valid_s * 1000),
            addresses,
            free_name=free_name,
            roles=roles,
            machines=machines,
            ephemeral=ephemeral,
        )
        if roles:
            self._tasks.spawn(self._warn_of_roles(tuple(roles)))
        return join_string

    async def _warn_of_roles(self, roles: Sequence[str]) -> None:
        with suppress(KeystoreError):
            for warning in await in_thread(lambda: role_warnings(roles, self._home.open_rulings())):
                logger.warning("%s", warning)

    # -- decisions -----------------------------------------------------------------------------------------------------

    async def administer(self, decide: Decide, timeout_s: float) -> Outcome:
        """Sign a decision, announce it to the mesh, and find out which machines have it."""
        check_seconds(timeout_s=timeout_s)
        try:
            outcome = await self._sign(decide)
        except UnknownNode:
            # Another machine with a CA key may know the node. Fetch the inventories of those machines, and retry.
            await self._initial_sync.wait_until_complete()
            await self._inventory.listing(timeout_s)
            outcome = await self._sign(decide)
        self._control.refresh_rulings()
        await self._initial_sync.wait_until_complete()
        # The *reach* says which machines have confirmed the decision, and which have not.
        reach = await self._propagation.wait(timeout_s, concerns=outcome.concerns)
        return replace(outcome, reach=reach)

    async def _sign(self, decide: Decide) -> Outcome:
        certificates = {record.node_id: record.certificate for record in self._registry.records_up()}

        def sign() -> Outcome:
            return decide(self._home.administration(), certificates, self._runtime.wall_ms())

        return await in_thread(sign)

    async def apply_policy(self, text: bytes | str, *, is_observed: bool, timeout_s: float) -> PolicyStatus:
        """Sign a policy, announce it, and wait up to ``timeout_s`` until the other nodes have applied it."""
        present = self._registry.names()

        def sign() -> PolicyOrder:
            now_ms = self._runtime.wall_ms()
            return self._home.administration().put_policy(text, present, now_ms, is_observed=is_observed)

        order = await in_thread(sign)
        self._control.refresh_rulings()
        status, reach = await asyncio.gather(
            self._policy.wait_until_everywhere(order.number, timeout_s), self._propagation.wait(timeout_s)
        )
        # A node may have received the policy but failed to parse it. Such a node does not count as reached.
        reach = reach.without(
            status.missing, "refused", "has not applied the policy: run 'zmesh doctor' for the reason"
        )
        return replace(status, reach=reach, warnings=await self._inventory.warnings())

    def _policy_changed(self) -> None:
        # When the root CA withdraws another machine's right to sign, it begins a new *term*: it signs the latest policy
        # that it knows again, and that copy outranks all earlier ones. It may not have known this machine's last policy
        # yet. In term 0, that cannot have happened.
        if term_of(self._policy.number):
            self._tasks.spawn(self._carry_over_policy())

    async def _carry_over_policy(self) -> None:
        """Sign this machine's last policy again, if the root CA has missed it."""
        with suppress(KeystoreError, UsageError):  # this machine is not a CA, or is no longer one
            if await in_thread(lambda: self._home.administration().carry_over_policy()):
                logger.info("signed this machine's last policy again, because the root CA had missed it")
                self._control.refresh_rulings()

    # -- who has a part of the authority -------------------------------------------------------------------------------

    def authority_members(self) -> list[AuthorityMember]:
        """List the running nodes that announce a CA key, followed by the other holders that the rulings name."""
        up = {record.node_id: record.authority for record in self._registry.records_up()}
        announced = {name: part for name, part in up.items() if part}
        members = [
            AuthorityMember(node_id=name, is_founding=part is AuthorityPart.FOUNDING, is_there=True)
            for name, part in sorted(announced.items())
        ]
        for ruling in ca_rulings(self._home.open_rulings()):
            if ruling.name not in announced:
                # A node may be up without being in ``announced``: it takes some seconds to announce a new delegation.
                is_up = ruling.name in up
                # A ruling that delegates the authority includes the delegate's certificate. The root CA's has none.
                members.append(AuthorityMember(node_id=ruling.name, is_founding=not ruling.certificate, is_there=is_up))
        return members

    def issuers(self) -> list[CertificateIssuer]:
        """The other nodes that can certify this machine and whose addresses are known."""
        # A hash of the node's name, scaled to [0, 1), gives this node its place in the renewal period.
        share = zlib.crc32(self._runtime.node_id.encode()) / 2**32
        wait_s = share * RENEWAL_SPREAD_S * max(0, self._registry.table.count() - UNSPREAD_MEMBERS)
        issuers = []
        for record in self._registry.records_up():
            address = self._registry.address_of(record.node_id) if record.authority else None
            if not address:
                continue
            direct_address = self._registry.table.direct_address_of(record.node_id)
            port_forwards = None if direct_address else partial(self._control.port_forwards, record)
            is_founding = record.authority is AuthorityPart.FOUNDING
            issuers.append(CertificateIssuer(address, is_founding, port_forwards, wait_s))
        return issuers
