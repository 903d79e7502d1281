"""``zmesh doctor`` finds out why two machines do not see each other. Each finding says what to do."""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

import zmesh
from zmesh.config import PORTS_PER_NODE, parse_peer_address
from zmesh.errors import JournalError, NetworkError
from zmesh.model import NodeStatus
from zmesh.tools.commands import CommandContext
from zmesh.tools.console import Report
from zmesh.tools.door_socket import silent_node
from zmesh.tools.options import Argument, ClientChoice, Reports, keystore_of, network_command
from zmesh.tools.output import clock_time, node_address

if TYPE_CHECKING:
    from zmesh import AgentNetwork, Incident

CONNECT_S: Final = 3.0
LEAST_DISK_BYTES: Final = 256 * 1024 * 1024
SPARE_FILES: Final = 200
ZMTP_START: Final = b"\xff"  # the first byte of any ZeroMQ connection, from either side
PURPOSES: Final = ("introductions", "heartbeats", "messages", "groups")


def _checked_address(text: str) -> str:
    parse_peer_address(text)
    return text


ADDRESS: Final = Argument(
    "addresses", "where a node of another machine should answer", "tcp://HOST:PORT", _checked_address, {"nargs": "*"}
)


class Finding(Struct, frozen=True):
    """The result of one check."""

    is_well: bool
    text: str
    advice: str = ""

    def report(self) -> Report:
        lines = [f"{'ok' if self.is_well else '!!'}  {self.text}", *([f"    {self.advice}"] if self.advice else [])]
        return Report("finding", lines, {"ok": self.is_well, "text": self.text, "advice": self.advice or None})


class FaultsFound(NetworkError):
    """The doctor has found faults, which scripts recognise by the exit code."""

    def __init__(self, count: int) -> None:
        super().__init__(f"{count} fault{'s' if count > 1 else ''} found")


def without_node(choice: ClientChoice, addresses: Sequence[str]) -> Iterator[Report] | None:
    """The checks that are possible without a running node; None if a node is running, because it knows more."""
    config = choice.network_config()
    keystore = keystore_of(config)
    if keystore.exists() and keystore.running():
        return None
    advice = "start 'zmesh-node', and ask again: a running node knows why it is alone"
    findings = [Finding(False, "no node of the mesh runs on this machine", advice)]
    findings += [*local_findings(str(config.home.parent)), *asyncio.run(ports_of(addresses))]
    return _judged(findings)


def _judged(findings: Sequence[Finding]) -> Iterator[Report]:
    """Yield all reports, then raise ``FaultsFound`` if there are any faults."""
    yield from (finding.report() for finding in findings)
    if faults := sum(not finding.is_well for finding in findings):
        raise FaultsFound(faults)


@network_command(
    "doctor", "find out why machines do not see each other", ADDRESS, on_disk=without_node, listed_as="findings"
)
async def doctor(context: CommandContext, addresses: Sequence[str] = ()) -> Reports:
    faults = 0
    if context.is_client and (silence := await asyncio.to_thread(silent_node, context.config)):
        faults += 1
        advice = "it is stopped, or an agent's handler blocks it: look at its log, and restart it if it stays silent"
        yield Finding(False, silence, advice).report()
    async for finding in _findings(context.network, addresses):
        faults += not finding.is_well
        yield finding.report()
    if faults and context.is_shell:
        raise FaultsFound(faults)


async def _findings(network: AgentNetwork, addresses: Sequence[str]) -> AsyncIterator[Finding]:
    for finding in (
        *members(network),
        *strong_store(network),
        *ways(network),
        *local_findings(str(network.config.home)),
    ):
        yield finding
    reached = {node.node_id for node in network.registry.nodes() if node.connection or node.has_left}
    wanted = None if network.is_alone else network.info().discovery.get("bootstrap", "").replace(",", " ").split()
    for incident in latest_incidents(network.past_incidents(), reached, wanted):
        if incident.kind == zmesh.IncidentKind.FOREIGN_MESH and incident.source in addresses:
            continue  # ``other_mesh`` gives the advice, and the doctor itself may have caused the incident
        is_elsewhere = incident.kind == zmesh.IncidentKind.MESSAGES_ELSEWHERE
        if is_elsewhere and not await asyncio.to_thread(_still_wait, network, incident.source):
            continue
        yield incident_finding(incident)
    silent = [
        node
        for node in network.registry.nodes()
        if node.status is not NodeStatus.ACTIVE and node.address and not node.has_left
    ]
    for address in dict.fromkeys((*addresses, *map(node_address, silent))):
        found = await ports_of([address])
        for finding in found:
            yield finding
        if all(finding.is_well for finding in found):
            for finding in await other_mesh(network, address):
                yield finding


def incident_finding(incident: Incident) -> Finding:
    """Name the source once: some reasons begin with it."""
    source = incident.source or "this node"
    return Finding(False, f"{clock_time(incident.at_ms)}, {source}: {incident.reason.removeprefix(f'{source}: ')}")


def _still_wait(network: AgentNetwork, name: str) -> bool:
    """Whether messages wait in this node's journal, and it is stopped: it may have been started or purged since."""
    keystore = keystore_of(network.config.with_changes(mesh=network.info().mesh))
    path = keystore.journals().get(name)
    if path is None or any(node.node_id == name for node in keystore.running()):
        return False
    try:
        with zmesh.StoredDeadLetters(path) as stored:
            return bool(stored.waiting())
    except JournalError:
        return True


async def other_mesh(network: AgentNetwork, address: str) -> list[Finding]:
    """Whether the node at this address belongs to another mesh. Two meshes that were founded separately never join."""
    mesh = await network.other_mesh_at(address)
    if mesh is None:
        return []
    name = f", {mesh.name!r} of {mesh.node_id}" if mesh.node_id else ""
    advice = (
        "to join it, type 'zmesh invite' on the machine that founded it; here stop 'zmesh-node', and type "
        "'zmesh-node --join STRING'"
    )
    return [Finding(False, f"the node at {address} is of another mesh{name}", advice)]


def members(network: AgentNetwork) -> list[Finding]:
    """Check which nodes are there, and which are missing. Nodes that left properly are not a fault."""
    others = [node for node in network.registry.nodes() if not (node.is_self or node.is_client or node.has_left)]
    advice = (
        "check that its machine is on and its node runs; if so, type 'zmesh doctor' there too, and look for a firewall"
    )
    findings = [
        Finding(False, f"{node.node_id} is {node.status.value}, last at {node_address(node)}", advice)
        for node in others
        if node.status not in (NodeStatus.ACTIVE, NodeStatus.MAINTENANCE)
    ]
    there = len(others) - len(findings)
    if there:
        findings.insert(0, Finding(True, f"this node sees {there} other{'s' if there > 1 else ''}"))
    elif not findings:
        addresses = " or ".join(network.info().addresses)
        advice = f"on the other machine: zmesh doctor {addresses}"
        findings.append(Finding(False, "this node has met no other node of its mesh", advice))
    shared = Counter(agent.agent_id for agent in network.registry.agents())
    twice = [str(agent_id) for agent_id, times in shared.items() if times > 1]
    if twice:
        findings.append(Finding(False, f"on two nodes: agent {', '.join(twice)}", "give each agent an id of its own"))
    return findings


def strong_store(network: AgentNetwork) -> list[Finding]:
    """Check that strong keys, locks and singletons can be used here, if the mesh has any."""
    if network.coordinator.status().has_majority is not False:
        return []
    advice = "'zmesh raft status' lists the voters: start those that are missing, or connect this machine to them"
    return [Finding(False, "strong keys and locks cannot be used: most voters of their store are missing", advice)]


def ways(network: AgentNetwork) -> list[Finding]:
    """Check the ways by which this node looks for others."""
    info = network.info()
    findings = [Finding("failed" not in state, f"{way}: {state}") for way, state in info.discovery.items()]
    hosts = [address for address in info.addresses if "127.0.0." not in address and "[::1]" not in address]
    if hosts:
        return [Finding(True, f"others can dial {', '.join(hosts)}"), *findings]
    advice = "connect the machine to a network, or start the node without --listen tcp://127.0.0.1"
    return [Finding(False, "only programs of this machine can dial this node", advice), *findings]


def local_findings(directory: str) -> list[Finding]:
    """Check the free disk space and the free file descriptors."""
    free = shutil.disk_usage(directory).free
    has_room, disk = free >= LEAST_DISK_BYTES, f"{free // 1024**2:,} MB are free in {directory}"
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    spare = limit - len(os.listdir("/proc/self/fd"))
    has_files, files = spare >= SPARE_FILES, f"{spare:,} more files and connections can be opened"
    return [
        Finding(has_room, disk, "" if has_room else "make room: nodes keep messages there"),
        Finding(has_files, files, "" if has_files else "raise the limit: ulimit -n 20000"),
    ]


def latest_incidents(
    incidents: Iterable[Incident], reached: Container[str] = (), wanted: Container[str] | None = None
) -> list[Incident]:
    """The last incident of each kind and source, without those of revocations that were undone.

    An incident ``one_sided`` about a node in ``reached`` is omitted: the node was slow to answer, but answers now.
    ``wanted`` has the addresses that the user configured, and is None if this node is alone. Once the node has found
    others, a silent address that it only remembers is no fault: it may belong to a program that has ended.
    """
    kinds = zmesh.IncidentKind
    searches = (kinds.NOBODY_ANSWERED, kinds.NOBODY_FOUND, kinds.SEED_UNANSWERED)
    latest: dict[tuple[str, str], Incident] = {}
    for incident in incidents:
        if incident.kind == kinds.REINSTATED:  # other incidents may have resulted from the revocation
            revoked = (
                f"{incident.source} was taken out of the mesh",
                f"belongs to {incident.source}, which was taken out",
            )
            latest = {key: each for key, each in latest.items() if not any(map(each.reason.__contains__, revoked))}
        elif incident.kind == kinds.ONE_SIDED and incident.source in reached:
            continue
        elif wanted is None or incident.kind not in searches or incident.source in wanted:
            latest[incident.kind, incident.source] = incident
    return list(latest.values())


# -- ports -------------------------------------------------------------------------------------------------------------


async def ports_of(addresses: Sequence[str]) -> list[Finding]:
    """Check whether the four ports of a node answer at each address."""
    places = [(address, *parse_peer_address(address)) for address in dict.fromkeys(addresses)]
    return [finding for place in places for finding in await _ports(*place)]


async def _ports(address: str, host: str, port: int) -> list[Finding]:
    states = await asyncio.gather(*(_state(host, each) for each in range(port, port + PORTS_PER_NODE)))
    if all(state == ANSWERS for state in states):
        return [Finding(True, f"all ports of a node answer at {address}")]
    if states[0] in ADVICE and len(set(states)) == 1:
        return [Finding(False, f"{address}: {states[0]}", ADVICE[states[0]])]
    found = zip(range(port, port + PORTS_PER_NODE), PURPOSES, states, strict=True)
    return [
        Finding(state == ANSWERS, f"port {each} of {host} ({purpose}): {state}", ADVICE.get(state, ""))
        for each, purpose, state in found
    ]


ANSWERS: Final = "a node answers"
REFUSED: Final = "nothing listens there"
SILENT: Final = "no answer, not even a refusal"
FOREIGN: Final = "another program listens there"
UNREACHABLE: Final = "there is no route to this machine"
ADVICE: Final = {
    REFUSED: "start 'zmesh-node' there, and compare the port with the one that it prints",
    SILENT: "most likely a firewall blocks it: open the port that the node prints, and the next three (TCP)",
    FOREIGN: "compare the port with the one that 'zmesh-node' prints there",
    UNREACHABLE: "compare the address with those that the node prints, and try 'ping' to it",
}


async def _state(host: str, port: int) -> str:
    """Connect to a port, and describe what answers."""
    writer = None
    try:
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(ZMTP_START + bytes(8) + b"\x7f")
            return ANSWERS if await reader.readexactly(1) == ZMTP_START else FOREIGN
    except ConnectionRefusedError:
        return REFUSED
    except (asyncio.IncompleteReadError, ConnectionResetError):
        return FOREIGN
    except TimeoutError:
        return SILENT if writer is None else FOREIGN
    except OSError:
        return UNREACHABLE
    finally:
        if writer is not None:
            writer.close()
