"""Finds nodes by a DNS name.

The SRV records of ``_zmesh._tcp.NAME`` are preferred, because they include ports. If there are none, the A and AAAA
records of NAME are used. A headless Kubernetes service and a Docker Compose service have such a record for each
container.
"""

from __future__ import annotations

import asyncio
import copy
import socket
from collections.abc import Callable
from typing import Final

import dns.asyncresolver
import dns.exception
import dns.rdatatype
import dns.resolver

from zmesh.base.backoff import Backoff
from zmesh.base.config import DnsAddress
from zmesh.base.process.tasks import Tasks
from zmesh.base.process.threads import look_up
from zmesh.errors import PeerError
from zmesh.registry.discovery.addresses import DiscoveredNode

SERVICE: Final = "_zmesh._tcp."
# The timeout of one query, including all its attempts.
ANSWER_S: Final = 5.0
# Queries for SRV records time out sooner, because some servers that do not support them never answer.
SERVICE_ANSWER_S: Final = 2.0
# The first answer wins, even if it says that the name does not exist. A fallback server may know fewer names than the
# preferred one, so each server is asked this long after the previous one.
HEAD_START_S: Final = 1.0
# The backoff after a failed lookup.
RETRY: Final = Backoff(1.0, 30.0)
# A successful lookup is repeated when its records expire, but within these bounds.
REFRESH_S: Final = 5.0
REFRESH_MAX_S: Final = 30.0

# The nodes' addresses, and for how many seconds they are valid.
Records = tuple[frozenset[DiscoveredNode], float]


class NoSuchName(PeerError):
    """A DNS server has answered that the name does not exist, or has no records of the requested type."""


class DnsDiscovery:
    """Looks a name up regularly, and reports the addresses of nodes.

    ``found`` is called for each address, ``gone`` when the name no longer has it, and ``failed`` with a message for the
    user when the lookup fails. The addresses found before stay valid then.
    """

    def __init__(
        self,
        name: str,
        address: DnsAddress,
        tasks: Tasks,
        *,
        found: Callable[[DiscoveredNode], None],
        gone: Callable[[DiscoveredNode], None],
        failed: Callable[[str], None],
    ) -> None:
        """``name`` is the address as the user has written it, for display. The lookups use ``address.name``."""
        self._label = name
        self._address = address
        self._found = found
        self._gone = gone
        self._failed = failed
        self._known: frozenset[DiscoveredNode] = frozenset()
        self._error = ""
        self._has_answered = asyncio.Event()
        self._tasks = tasks
        self._is_stopped = False

    @property
    def state(self) -> str:
        """The state in one line, for the user."""
        if self._is_stopped:
            return "stopped"
        if self._error:
            return f"failed: {self._error}"
        if not self._has_answered.is_set():
            return "asking"
        return f"{len(self._known)} address{'' if len(self._known) == 1 else 'es'}"

    async def start(self) -> None:
        """Start the lookups, without waiting."""
        self._tasks.supervise(f"look-ups of {self._label}", self._refresh_loop)

    async def stop(self) -> None:
        """Stop the lookups. Idempotent."""
        self._is_stopped = True
        await self._tasks.close()

    def update(self) -> None:
        """Nothing to do: a node has no entry of its own in the DNS."""

    async def wait_for_listing(self) -> bool:
        """Wait until the first lookup ends. Returns whether there are several addresses, since one may be our own."""
        await self._has_answered.wait()
        return len(self._known) > 1

    async def _refresh_loop(self) -> None:
        retry_s = 0.0
        while True:
            try:
                nodes, pause_s = await self._look_up()
            except PeerError as error:
                self._record_failure(str(error))
                pause_s = retry_s = RETRY.longer(retry_s)
            else:
                self._error = ""
                retry_s = 0.0
                self._report_changes(nodes)
            self._has_answered.set()
            await asyncio.sleep(pause_s)

    def _report_changes(self, nodes: frozenset[DiscoveredNode]) -> None:
        before = self._known
        self._known = nodes
        for node in before - nodes:
            self._gone(node)
        for node in nodes - before:
            self._found(node)

    def _record_failure(self, reason: str) -> None:
        is_first = not self._error
        self._error = reason
        if is_first:
            self._failed(f"{self._label}: {reason}; the lookup is retried periodically")

    # -- queries -------------------------------------------------------------------------------------------------------

    async def _look_up(self) -> Records:
        """Look the name up. Raises ``PeerError`` if there are no records, or no answer."""
        resolver = await self._resolver()
        name = self._address.name
        # A name such as "_service._tcp.example.com" is already that of an SRV record.
        if name.startswith("_"):
            return await self._services(resolver, name, ANSWER_S)
        services, addresses = await asyncio.gather(
            self._services(resolver, SERVICE + name, SERVICE_ANSWER_S),
            self._addresses(resolver, name),
            return_exceptions=True,
        )
        outcome = services
        if isinstance(services, PeerError) and not isinstance(addresses, NoSuchName):
            # There are no usable SRV records, so fall back on the plain addresses. If the name has none of those
            # either, the SRV lookup's error is reported.
            outcome = addresses
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    async def _resolver(self) -> dns.asyncresolver.Resolver:
        """Create a resolver. Each lookup needs a new one, because the system's settings change with the network."""
        if self._address.server is None:
            try:
                return dns.asyncresolver.Resolver()
            except dns.resolver.NoResolverConfiguration as error:
                raise PeerError(f"this machine has no DNS server configured ({error})") from None
        resolver = dns.asyncresolver.Resolver(configure=False)
        host, resolver.port = self._address.server
        try:
            found = await look_up(host, resolver.port, type=socket.SOCK_DGRAM)
        except OSError as error:
            raise PeerError(f"cannot resolve the DNS server {host} ({error.strerror})") from None
        *_, socket_address = found[0]
        resolver.nameservers = [str(socket_address[0])]
        return resolver

    async def _services(self, resolver: dns.asyncresolver.Resolver, name: str, timeout_s: float) -> Records:
        answer = await ask_servers(resolver, name, dns.rdatatype.SRV, timeout_s)
        lookups = [self._node_of(resolver, answer, str(record.target), record.port) for record in answer]
        found = await asyncio.gather(*lookups, return_exceptions=True)
        nodes = frozenset(node for node in found if isinstance(node, DiscoveredNode))
        # The lookup fails only if no target resolves, because single records may be out of date.
        if not nodes:
            raise next(error for error in found if isinstance(error, BaseException))
        return nodes, _lifetime_s(answer)

    async def _node_of(
        self, resolver: dns.asyncresolver.Resolver, answer: dns.resolver.Answer, target: str, port: int
    ) -> DiscoveredNode:
        """The address of the node in an SRV record. Most servers include it in their answer."""
        hosts = [str(record) for rrset in answer.response.additional if str(rrset.name) == target for record in rrset]
        if not hosts:
            hosts = [str(record) for records in await _ask_for_addresses(resolver, target) for record in records]
        return DiscoveredNode(tuple(sorted(hosts)), port or self._address.port, self._label)

    async def _addresses(self, resolver: dns.asyncresolver.Resolver, name: str) -> Records:
        answers = await _ask_for_addresses(resolver, name)
        nodes = {
            DiscoveredNode((str(record),), self._address.port, self._label) for answer in answers for record in answer
        }
        return frozenset(nodes), min(map(_lifetime_s, answers))


async def _ask_for_addresses(resolver: dns.asyncresolver.Resolver, name: str) -> list[dns.resolver.Answer]:
    """The answers with IPv4 and IPv6 addresses, or with one of them. Raises ``PeerError`` if there is none."""
    kinds = (dns.rdatatype.A, dns.rdatatype.AAAA)
    results = await asyncio.gather(
        *(ask_servers(resolver, name, kind, ANSWER_S) for kind in kinds), return_exceptions=True
    )
    answers = [answer for answer in results if isinstance(answer, dns.resolver.Answer)]
    if not answers:
        raise next(answer for answer in results if isinstance(answer, BaseException))
    return answers


async def ask_servers(
    resolver: dns.asyncresolver.Resolver, name: str, kind: dns.rdatatype.RdataType, timeout_s: float
) -> dns.resolver.Answer:
    """The records of one kind, from the first server that answers. Raises ``PeerError``.

    The queries start ``HEAD_START_S`` apart, so a server that is down costs only that long instead of ``timeout_s``.
    """
    queries: list[asyncio.Task[dns.resolver.Answer]] = []
    for position, server in enumerate(resolver.nameservers):
        single = copy.copy(resolver)
        single.nameservers = [server]
        # Unsupervised: it is awaited below.
        queries.append(asyncio.create_task(_ask_one(single, name, kind, timeout_s, position * HEAD_START_S)))
    failure = PeerError("this machine has no DNS server configured")
    try:
        for answer in asyncio.as_completed(queries):
            try:
                return await answer
            except NoSuchName:
                raise
            except PeerError as error:
                failure = error
        raise failure
    finally:
        for task in queries:
            task.cancel()
        await asyncio.gather(*queries, return_exceptions=True)


async def _ask_one(
    resolver: dns.asyncresolver.Resolver, name: str, kind: dns.rdatatype.RdataType, timeout_s: float, delay_s: float
) -> dns.resolver.Answer:
    await asyncio.sleep(delay_s)
    try:
        return await resolver.resolve(name, kind, lifetime=timeout_s, search=True)
    except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
        raise NoSuchName("no such name in DNS: check its spelling, and that nodes are running") from None
    except dns.exception.Timeout:
        raise PeerError("the DNS servers are not responding") from None
    except (dns.exception.DNSException, OSError) as error:
        raise PeerError(f"the DNS lookup failed ({error})") from None


def _lifetime_s(answer: dns.resolver.Answer) -> float:
    """How long the answer is valid, within the limits for the time between lookups."""
    lifetime = answer.rrset.ttl if answer.rrset is not None else 0
    return min(max(lifetime, REFRESH_S), REFRESH_MAX_S)
