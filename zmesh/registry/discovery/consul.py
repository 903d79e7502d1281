"""Discovery through Consul's HTTP API: https://developer.hashicorp.com/consul/api-docs.

A node registers with a Consul agent, as an instance of the service ``zmesh``. Every few seconds it reports to the agent
that it is alive (a TTL check). Its announcement is in the instance's ``Meta``.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncGenerator, Mapping
from typing import Final

import aiohttp
import msgspec

from zmesh.base.config import ConsulAddress
from zmesh.base.http.session import MAX_SHOWN, OK, HttpSession, reason_of
from zmesh.errors import NetworkError, PeerError, Refused
from zmesh.registry.discovery.addresses import Announcement, instance_label
from zmesh.registry.discovery.catalogs import ANSWER_S, LEASE_S, Listing

logger = logging.getLogger("zmesh.discovery")

SERVICE: Final = "zmesh"
# Consul lists a killed node as critical for this long, which is the minimum that it accepts.
DEREGISTER_AFTER: Final = "1m"
MAX_META_CHARACTERS: Final = 512
MAX_INDEX_DIGITS: Final = 20
# An answer of this size is enough for 50,000 nodes.
MAX_ANSWER_BYTES: Final = 64 * 1024 * 1024
# How long a blocking query waits for changes. Consul adds a jitter of up to a sixteenth.
WAIT_S: Final = 30.0
# The pause between two queries. Consul asks its clients to limit their rate.
PAUSE_S: Final = 0.5
FORBIDDEN: Final = 403
NOT_FOUND: Final = 404
SERVER_ERROR: Final = 500
PERMISSION: Final = (
    'give its token the rules service "zmesh" { policy = "write" } and node_prefix "" { policy = "read" }'
)


class _Service(msgspec.Struct):
    meta: dict[str, str] | None = msgspec.field(name="Meta", default=None)
    port: int = msgspec.field(name="Port", default=0)
    name: str = msgspec.field(name="ID", default="")


class _Instance(msgspec.Struct):
    service: _Service = msgspec.field(name="Service")


class ConsulCatalog:
    """Implements ``ServiceCatalog`` with the HTTP API of a Consul agent."""

    advice_if_hidden = f"{PERMISSION}, and make sure that the Consul agent's own health checks pass"

    def __init__(self, address: ConsulAddress, least_wait_s: float = 0.0) -> None:
        """Without a token in the address, the one in ``CONSUL_HTTP_TOKEN`` is used, as by Consul's own tools."""
        self._url = address.url
        # Each request has this timeout. ``least_wait_s`` is the configured minimum of all timeouts.
        self._answer_s = max(ANSWER_S, least_wait_s)
        token = address.token or os.environ.get("CONSUL_HTTP_TOKEN", "")
        # A token that comes from a file ends with a newline.
        token = token.strip()
        self._headers = {"X-Consul-Token": token} if token else {}
        self._session = HttpSession(address.url, address.tls)
        self._id = ""

    async def register(self, own: Announcement) -> None:
        self._id = instance_label(own.mesh_id, own.node_id)
        check = {
            "Name": "the node has renewed its entry",
            "TTL": f"{LEASE_S:.0f}s",
            "Status": "passing",
            "DeregisterCriticalServiceAfter": DEREGISTER_AFTER,
        }
        service = {
            "ID": self._id,
            "Name": SERVICE,
            "Tags": [own.mesh],
            "Address": own.hosts[0] if own.hosts else "",
            "Port": own.port,
            "Meta": meta_of(own),
            "Check": check,
        }
        query = {"replace-existing-checks": "true"}
        await self._ask("PUT", "agent/service/register", self._answer_s, query, msgspec.json.encode(service))

    async def renew(self) -> bool:
        """Report that this node is alive. Returns False if the agent has lost its registration."""
        try:
            await self._ask("PUT", f"agent/check/pass/service:{self._id}", self._answer_s)
        except _NotRegistered:
            return False
        return True

    async def withdraw(self, timeout_s: float) -> None:
        if self._id:
            try:
                await self._ask("PUT", f"agent/service/deregister/{self._id}", timeout_s)
            except _NotRegistered:
                return

    async def listings(self) -> AsyncGenerator[Listing]:
        """Yield the registered nodes, at once and after each change.

        This uses Consul's *blocking queries*: a query that passes the ``index`` of the previous answer waits until the
        data changes. The answers are compared by content, because an agent that has lost its data can give a different
        answer with the same index.
        """
        index = 0
        last = b""
        while True:
            query = {"passing": "true", "index": str(index), "wait": f"{WAIT_S:.0f}s"}
            timeout_s = self._answer_s
            if index:
                # Allow for the wait of a blocking query, plus Consul's jitter.
                timeout_s += WAIT_S * 17 / 16
            headers, data = await self._ask("GET", f"health/service/{SERVICE}", timeout_s, query)
            index = index_after(index, headers.get("X-Consul-Index", ""))
            if data != last:
                last = data
                listing = entries_in(self._url, data)
                if not listing and headers.get("X-Consul-Results-Filtered-By-ACLs") == "true":
                    raise Refused(f"{self._url} hides all nodes from this token: {PERMISSION}")
                yield listing
            await asyncio.sleep(PAUSE_S)

    async def close(self) -> None:
        await self._session.close()

    async def _ask(
        self, method: str, path: str, timeout_s: float, query: Mapping[str, str] = {}, body: bytes = b""
    ) -> tuple[Mapping[str, str], bytes]:
        url = f"{self._url}/v1/{path}"
        try:
            async with (
                asyncio.timeout(timeout_s),
                await self._session.request(method, url, body, self._headers, query) as response,
            ):
                data = await _read(self._url, response)
        except TimeoutError:
            raise PeerError(f"{self._url} is not responding") from None
        except (aiohttp.ClientError, OSError) as error:
            advice = "check that a Consul agent is running there"
            unreachable = PeerError(f"cannot reach {self._url} ({reason_of(error)}): {advice}")
            raise self._session.tls_refusal(self._url, error) or unreachable from None
        if response.status != OK:
            raise failure_of(self._url, response.status, data)
        return response.headers, data


async def _read(url: str, response: aiohttp.ClientResponse) -> bytes:
    data = bytearray()
    async for part in response.content.iter_any():
        data += part
        if len(data) > MAX_ANSWER_BYTES:
            raise PeerError(f"{url} responded with more than {MAX_ANSWER_BYTES} bytes: check that it is a Consul agent")
    return bytes(data)


class _NotRegistered(PeerError):
    """The agent does not know the service or check: it has lost its data, or somebody has removed the service."""


def failure_of(url: str, status: int, data: bytes) -> NetworkError:
    """Convert an error response of Consul to an exception."""
    text = data[:MAX_SHOWN].decode(errors="replace").strip()
    if status == FORBIDDEN or "Permission denied" in text or "ACL not found" in text:
        return Refused(f"{url} says: {text}: {PERMISSION}")
    # Before version 1.11, Consul reports an unknown check as a server error.
    if status == NOT_FOUND or (status == SERVER_ERROR and "does not have associated TTL" in text):
        return _NotRegistered(f"{url} says: {text}")
    return PeerError(f"{url} says: {status} {text}")


def index_after(before: int, header: str) -> int:
    """The index for the next query: 0, which requests everything, if the server has restarted its count."""
    index = int(header) if header.isascii() and header.isdigit() and len(header) <= MAX_INDEX_DIGITS else 0
    return index if index >= before else 0


def meta_of(own: Announcement) -> dict[str, str]:
    """Encode an announcement as short strings."""
    hosts = list(own.hosts)
    while len(" ".join(hosts)) > MAX_META_CHARACTERS:
        hosts.pop()
    fields = zip(own.__struct_encode_fields__, msgspec.structs.astuple(own), strict=True)
    meta = {name: str(value) for name, value in fields if name not in ("hosts", "port")}
    return meta | {"hosts": " ".join(hosts)}


def entries_in(url: str, data: bytes) -> Listing:
    """Decode the nodes in an answer, skipping invalid ones. Raises ``PeerError`` if the answer is not Consul's."""
    try:
        instances = msgspec.json.decode(data, type=list[_Instance])
    except (msgspec.DecodeError, RecursionError) as error:
        raise PeerError(f"{url} is not a Consul agent: {data[:MAX_SHOWN]!r} ({error})") from None
    found: dict[str, Announcement] = {}
    for service in (instance.service for instance in instances):
        meta = dict(service.meta or {})
        try:
            found[service.name] = msgspec.convert(
                meta | {"hosts": meta.get("hosts", "").split(), "port": service.port}, Announcement, strict=False
            )
        except msgspec.ValidationError as error:
            logger.info(
                "the instance %r of the Consul service %s is not a valid node entry: %s", service.name, SERVICE, error
            )
    return found
