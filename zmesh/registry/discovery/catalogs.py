"""Discovery through a *catalog*: a Consul or etcd server in which each node registers itself and finds the others.

``CatalogDiscovery`` has the logic that is common to both. A ``ServiceCatalog`` speaks the server's protocol:
``EtcdCatalog`` below, or ``ConsulCatalog``. An entry expires when its node does not renew it, so a node that was killed
stays listed for up to ``LEASE_S``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, Literal, Protocol

import msgspec

from zmesh.base.backoff import Backoff
from zmesh.base.config import EtcdAddress
from zmesh.base.http.etcd_client import (
    DELETED,
    EtcdClient,
    EtcdKeyValue,
    MemberUnavailable,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RevisionGone,
    WatchCreateRequest,
    end_of,
)
from zmesh.base.process.tasks import Tasks
from zmesh.errors import NetworkError, PeerLost, Refused
from zmesh.registry.discovery.addresses import Announcement, AnnouncementTracker, DiscoveredNode

logger = logging.getLogger("zmesh.discovery")

LEASE_S: Final = 15.0
# An entry is renewed three times per lease, so that a failed renewal can be retried in time.
RENEW_S: Final = 5.0
# The server has this long to answer each request.
ANSWER_S: Final = 5.0
# A failed registration or listing is retried with this backoff.
RETRY: Final = Backoff(1.0, 8.0)
# A failure is reported after this many registrations in a row that no listing has shown.
MAX_UNLISTED: Final = 3
# A node that leaves waits at most this long for the removal of its entry.
WITHDRAW_TIMEOUT_S: Final = 2.0

# A listing maps the name of each entry to its announcement.
Listing = Mapping[str, Announcement]


class ServiceCatalog(Protocol):
    """A server that lists nodes. Its methods raise ``NetworkError`` if the server does not carry out a request."""

    # This tells the user what to do if the server accepts an entry, but does not list it.
    advice_if_hidden: str

    async def register(self, own: Announcement) -> None:
        """Write or replace this node's entry. It expires after ``LEASE_S`` without ``renew``."""

    async def renew(self) -> bool:
        """Renew the entry. Returns False if the server has lost it."""

    async def withdraw(self, timeout_s: float) -> None:
        """Remove the entry."""

    def listings(self) -> AsyncGenerator[Listing]:
        """Yield all entries, at once and after each change."""

    async def close(self) -> None:
        """Close the connections."""


# A node writes its own entry, and fetches the listing. Either can fail while the other works.
_Operation = Literal["entry", "listing"]


class _CatalogFailures:
    """Tracks which operations fail, and reports each outage once. An outage lasts until all operations work."""

    def __init__(self, name: str, failed: Callable[[str], None], *, registers: bool) -> None:
        self._name = name
        self._failed = failed
        self._needed = {"entry", "listing"} if registers else {"listing"}
        # An operation's latest attempt puts it into one of these two. An untried operation is in neither.
        self.errors: dict[_Operation, str] = {}
        self._working: set[_Operation] = set()
        self._is_in_outage = False

    def record_success(self, operation: _Operation) -> None:
        self.errors.pop(operation, None)
        self._working.add(operation)
        if self._working >= self._needed:
            self._is_in_outage = False

    def record_failure(self, operation: _Operation, error: NetworkError) -> None:
        self.errors[operation] = str(error)
        self._working.discard(operation)
        if not self._is_in_outage:
            self._is_in_outage = True
            self._failed(f"cannot fetch the list of nodes from {self._name}, retrying: {error}")


class CatalogDiscovery:
    """Keeps this node's entry in a catalog, and reports the other nodes there. It retries while that fails.

    ``own`` only identifies this node and its mesh. ``describe`` returns the current announcement to register. Pass None
    instead if this node should not be listed. ``least_wait_s`` is the user's lower bound on timeouts.

    ``found`` is called for each node of this mesh, ``gone`` when its entry has ended, ``nearby`` for nodes of other
    meshes, and ``failed`` with a message for the user when the catalog stops working. All are called on the event loop.
    """

    def __init__(
        self,
        name: str,
        catalog: ServiceCatalog,
        own: Announcement,
        describe: Callable[[], Announcement] | None,
        tasks: Tasks,
        *,
        found: Callable[[DiscoveredNode], None],
        gone: Callable[[DiscoveredNode], None],
        nearby: Callable[[Announcement], None],
        failed: Callable[[str], None],
        least_wait_s: float = 0.0,
    ) -> None:
        """Prepare discovery through ``catalog``. Messages call it ``name``, which is its address without secrets."""
        self._name = name
        self._catalog = catalog
        self._describe = describe
        self._announcements = AnnouncementTracker(own.mesh_id, own.node_id, name, found, nearby, gone, own.incarnation)
        self._own = (own.mesh_id, own.node_id)
        self._least_wait_s = least_wait_s
        self._registered: Announcement | None = None
        # This node counts as listed if the latest listing contains it.
        self._is_listed = False
        # The lock is held while the entry is being written, so that ``stop`` can wait for that.
        self._writing = asyncio.Lock()
        self._listed_names: frozenset[str] = frozenset()
        self._has_answered = asyncio.Event()
        self._announcement_changed = asyncio.Event()
        self._failures = _CatalogFailures(name, failed, registers=describe is not None)
        # This counts the registrations in a row that no listing has shown.
        self._unlisted_registrations = 0
        self._tasks = tasks
        self._listings_task: asyncio.Task[None] | None = None
        self._entry_task: asyncio.Task[None] | None = None
        self._is_stopped = False

    @property
    def state(self) -> str:
        """The state in one line, for the user."""
        if self._is_stopped:
            return "stopped"
        if self._failures.errors:
            return f"failed: {next(iter(self._failures.errors.values()))}"
        if not self._has_answered.is_set():
            return "asking"
        others = f"{len(self._announcements)} other node{'' if len(self._announcements) == 1 else 's'} listed"
        return f"registered, {others}" if self._registered is not None else others

    async def start(self) -> None:
        """Start watching the catalog and, if this node should be listed, registering it. This does not wait."""
        self._restart_listings()
        if self._describe is not None:
            self._entry_task = self._tasks.supervise(
                f"registration in {self._name}", partial(self._keep_registered, self._describe)
            )

    async def stop(self) -> None:
        """Remove the entry, and stop. Idempotent. If the server does not answer, this takes ``WITHDRAW_TIMEOUT_S``."""
        if self._is_stopped:
            return
        self._is_stopped = True
        wait_s = max(WITHDRAW_TIMEOUT_S, self._least_wait_s)
        try:
            if self._entry_task is not None:
                # Wait for a running request: a cancelled one may still take effect, and leave the entry behind.
                async with asyncio.timeout(wait_s), self._writing:
                    self._entry_task.cancel()
                    await self._catalog.withdraw(wait_s)
        except (NetworkError, TimeoutError) as error:
            logger.info("%s did not remove this node's entry, which will expire on its own: %s", self._name, error)
        finally:
            await self._tasks.close()
            await self._catalog.close()

    def update(self) -> None:
        """Update the entry, because the result of ``describe`` has changed."""
        self._announcement_changed.set()

    async def wait_for_listing(self) -> bool:
        """Wait until the catalog has answered or failed. Returns whether other nodes of this mesh are listed."""
        await self._has_answered.wait()
        return bool(self._announcements)

    # -- this node's entry ---------------------------------------------------------------------------------------------

    async def _keep_registered(self, describe: Callable[[], Announcement]) -> None:
        failures = 0
        while True:
            self._announcement_changed.clear()
            try:
                await self._renew_or_register(describe())
            except NetworkError as error:
                self._failures.record_failure("entry", error)
                failures += 1
            else:
                self._failures.record_success("entry")
                failures = 0
            with suppress(TimeoutError):
                async with asyncio.timeout(RETRY.pause_s(failures) if failures else RENEW_S):
                    await self._announcement_changed.wait()

    async def _renew_or_register(self, own: Announcement) -> None:
        """Renew this node's entry, or register it again if it has changed or is missing from the listing."""
        async with self._writing:
            # An entry that is not listed may have been deleted, so renewing it would not be enough.
            if own == self._registered and self._is_listed:
                is_renewed = await self._catalog.renew()
                if is_renewed:
                    return
                # The server has lost the entry, and may have lost this node's watch too.
                self._restart_listings()
            await self._catalog.register(own)
            self._registered = own
            # Count the registrations that have had no visible effect. A failing listing proves nothing about that.
            if self._is_listed or "listing" in self._failures.errors:
                self._unlisted_registrations = 0
            else:
                self._unlisted_registrations += 1
            if self._unlisted_registrations >= MAX_UNLISTED:
                raise Refused(
                    "the discovery service accepts this node's registration, but does not list it: "
                    f"{self._catalog.advice_if_hidden}"
                )

    # -- other nodes ---------------------------------------------------------------------------------------------------

    def _restart_listings(self) -> None:
        if self._listings_task is not None:
            self._listings_task.cancel()
        self._listings_task = self._tasks.supervise(f"watch of {self._name}", self._listings_loop)

    async def _listings_loop(self) -> None:
        failures = 0
        while True:
            try:
                async with aclosing(self._catalog.listings()) as listings:
                    async for listing in listings:
                        failures = 0
                        self._failures.record_success("listing")
                        self._apply_listing(listing)
                        self._has_answered.set()
            except NetworkError as error:
                self._failures.record_failure("listing", error)
            self._has_answered.set()
            failures += 1
            await asyncio.sleep(RETRY.pause_s(failures))

    def _apply_listing(self, listing: Listing) -> None:
        for name in self._listed_names - listing.keys():
            self._announcements.forget(name)
        self._listed_names = frozenset(listing)
        for name, seen in listing.items():
            self._announcements.consider(name, seen)
        self._is_listed = self._own in {(seen.mesh_id, seen.node_id) for seen in listing.values()}


# -- etcd --------------------------------------------------------------------------------------------------------------

# A node's key is "zmesh/nodes/MESH_ID/NODE_ID". It cannot collide with zmesh's other keys, which begin with a mesh id.
PREFIX: Final = b"zmesh/nodes/"
WATCH_RETRY_S: Final = 0.2


class EtcdCatalog:
    """A ``ServiceCatalog`` in etcd. Each node has one key with its ``Announcement`` in JSON, under its own lease."""

    advice_if_hidden = (
        "check that all its addresses belong to the same etcd cluster, and that nothing deletes keys under zmesh/"
    )

    def __init__(self, address: EtcdAddress, least_wait_s: float = 0.0) -> None:
        self._client = EtcdClient(address, asyncio.get_running_loop().time, least_wait_s=least_wait_s)
        self._answer_s = max(ANSWER_S, least_wait_s)
        self._lease = 0

    async def register(self, own: Announcement) -> None:
        # The key moves to the new lease, so the old lease can expire unnoticed.
        self._lease = (await self._client.grant_lease(LEASE_S, self._answer_s)).ID
        key = PREFIX + f"{own.mesh_id}/{own.node_id}".encode()
        request = PutRequest(key, msgspec.json.encode(own), self._lease)
        await self._client.ask("/v3/kv/put", request, PutResponse, self._answer_s)

    async def renew(self) -> bool:
        return bool(await self._client.renew_leases([self._lease], self._answer_s))

    async def withdraw(self, timeout_s: float) -> None:
        if self._lease:
            await self._client.revoke_lease(self._lease, timeout_s)

    async def listings(self) -> AsyncGenerator[Listing]:
        """Yield all entries, at once and after each change.

        Reads everything again after a broken connection, since the server may have lost its data. Its revisions may
        then start again from 1.
        """
        request = RangeRequest(PREFIX, end_of(PREFIX))
        while True:
            found = await self._client.ask("/v3/kv/range", request, RangeResponse, self._answer_s)
            listing = {}
            for item in found.kvs:
                if seen := _decode_announcement(item):
                    listing[item.key.decode(errors="replace")] = seen
            yield listing
            endpoint = self._client.endpoint
            try:
                async with aclosing(self._changes(endpoint, listing, found.header.revision + 1)) as changes:
                    async for changed in changes:
                        yield changed
            except MemberUnavailable:
                self._client.give_up(endpoint)
            except Refused:
                # The token may have expired, which etcd reports here like any other refusal.
                self._client.forget_token()
            except RevisionGone:
                pass
            await asyncio.sleep(WATCH_RETRY_S)

    async def _changes(self, endpoint: str, listing: dict[str, Announcement], since: int) -> AsyncGenerator[Listing]:
        create = WatchCreateRequest(PREFIX, end_of(PREFIX), since)
        async with aclosing(self._client.changes(endpoint, create)) as changes:
            async for response in changes:
                for event in response.events:
                    name = event.kv.key.decode(errors="replace")
                    seen = _decode_announcement(event.kv) if event.type != DELETED else None
                    if seen is None:
                        listing.pop(name, None)
                    else:
                        listing[name] = seen
                if response.events:
                    yield listing

    async def close(self) -> None:
        await self._client.close(PeerLost("this node has left the mesh"))


def _decode_announcement(item: EtcdKeyValue) -> Announcement | None:
    try:
        return msgspec.json.decode(item.value, type=Announcement)
    except (msgspec.DecodeError, RecursionError) as error:
        logger.info("the etcd key %r is not a valid node entry: %s", item.key, error)
        return None
