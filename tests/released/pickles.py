"""What programs may have pickled: every public class and function, and the values and errors that a node hands out.

``test_pickles.py`` loads what each release wrote. To record a release, run this file on its source (``surface.py``):

    PYTHONPATH=SOURCE python tests/released/pickles.py tests/released/COMMIT
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import importlib
import inspect
import json
import lzma
import pickle
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path

import zmesh
import zmesh.patterns
import zmesh.security
import zmesh.testing
from zmesh.testing import histories

POLICY = b'[desks]\nnodes = ["desk"]\nmay.do = "everything"\n\n[guests]\nroles = ["guest"]\nmay.ask = ["shout"]\n'


def contents(value: object) -> object:
    """What a program can read of a value, in built-in types. An object is a dictionary of its public fields."""
    if isinstance(value, enum.Enum):
        return value.value
    if value is None or isinstance(value, bytes | float | int | str):
        return value
    if isinstance(value, Mapping):
        return {repr(contents(key)): contents(each) for key, each in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(contents, value), key=repr)
    if isinstance(value, list | tuple) and not hasattr(value, "_fields"):
        return [contents(each) for each in value]
    kinds = ("__dataclass_fields__", "__struct_fields__", "_fields", "__dict__")
    fields = next((getattr(value, kind) for kind in kinds if hasattr(value, kind)), ())
    found = {name: contents(getattr(value, name)) for name in fields if not name.startswith("_")}
    return found or str(value)


def references(surface: dict[str, dict[str, object]]) -> Iterator[tuple[str, object]]:
    for module in (each for each in surface if each.startswith("zmesh")):
        for name in surface[module]:
            offered = getattr(importlib.import_module(module), name)
            if isinstance(offered, type) or inspect.isfunction(offered):
                yield f"{module}:{name}", offered


def made_values() -> Iterator[object]:
    timings = zmesh.Timings(dead_after_s=9.0, resume_window_s=60.0)
    config = zmesh.NetworkConfig(mesh="kept", node_id="desk", home=Path("/srv/zmesh"), preset="wan", zone="north")
    yield from (config, zmesh.NetworkConfig(home=config.home, timings=timings), timings)
    yield from (zmesh.AgentMessage(1, 2, b"made"), zmesh.Capability("shout", choice=zmesh.Choice.RANDOM))
    yield from (zmesh.MessagePriority.HIGH, zmesh.LossCause.EXPIRED, zmesh.ConsistencyLevel.QUORUM, zmesh.Retention())
    yield from (zmesh.Progress(0.5, "half"), zmesh.MissedMessages("desk", "news", 2, "id"))
    plain = [getattr(zmesh.errors, name) for name in zmesh.errors.__all__]
    yield from (each("no luck") for each in plain if isinstance(each, type) and each.__init__ is Exception.__init__)
    yield from (zmesh.MessageFailed("id", "expired"), zmesh.ProtocolViolation("short", "of one byte"))
    yield zmesh.security.CertificateRefused(zmesh.security.RefusalReason.EXPIRED, "last year")
    yield from (zmesh.patterns.Limits(), zmesh.patterns.Pulse(), zmesh.patterns.Window())
    yield from (zmesh.testing.LAN, zmesh.testing.DiskConditions(), histories.Put("key", 1), histories.Get("key"))


def _fail(message: zmesh.AgentMessage) -> None:
    raise ValueError(f"cannot do {message.payload.decode()}")


async def given_values(network: zmesh.AgentNetwork) -> AsyncIterator[object]:
    """What a node of the first release hands out."""
    agent = await network.register_agent(1, ["shout"], lambda message: message.payload.upper(), {"room": "hall"})
    await network.register_agent(2, handler=_fail)
    yield await agent.request(zmesh.Capability("shout"), b"hello")
    try:
        await agent.request(2, b"this")
    except zmesh.HandlerFailed as error:
        yield error
    receipt = await agent.send(2, b"that", durable=True)
    with contextlib.suppress(zmesh.MessageFailed):
        await receipt.handled(30.0)
    await network.state.put("plan", b"versioned")
    await network.state.strong("leader").put(b"agreed")
    yield zmesh.ConcurrentWrites("plan", (await network.state.get("plan"),))
    yield await network.why(receipt.message_id)
    yield await network.state.strong("leader").item()
    yield await network.state.strong_status()
    async with contextlib.aclosing(network.registry.watch()) as events:
        yield await anext(events)
    yield zmesh.Incident(kind="refused_by_peer", reason="its certificate has ended", source="lamp", count=1)
    lists = (await network.dead_letters(), network.losses(), network.routes(), network.registry.nodes())
    for each in (*(found[0] for found in lists), network.registry.agent(1), network.info(), network.statistics()):
        yield each


async def later_values(network: zmesh.AgentNetwork) -> AsyncIterator[object]:
    """What later releases hand out as well."""
    security = zmesh.security
    policy = security.read_policy(POLICY)
    keystore = security.Keystore(network.config.home, network.config.mesh_name)
    yield policy
    yield policy.actor("desk", (), ("shout",))
    yield keystore.administration().put_policy(POLICY, ["desk"], time.time_ns() // 10**6, is_observed=False)
    yield await network.apply_policy(POLICY)
    for each in network.explain_policy("guests ask shout"):
        yield each
    try:
        security.read_policy(b"[guests]\nmay.sing = 1\n")
    except security.PolicyError as error:
        yield error
        yield error.problems[0]
    network.report_incident("made_up", "by a program", "desk")
    yield network.past_incidents()[-1]
    yield network.coordinator.status()
    async with network.coordinator.lock("door") as lock:
        yield lock.fence
        yield (await network.coordinator.holders())[0]
    election = network.coordinator.leader("choir")
    async with election.lead(b"desk"):
        yield await election.leader()
    yield network.authority()[0]
    yield network.unseal(network.seal(b"1234", ["desk"]))
    yield await network.activity("desk")
    yield await network.check_audit_log()
    yield (await network.search_audit_logs(security.AuditQuery()))[0]
    yield importlib.import_module("zmesh.gateway").Limits()


async def _greet(context: zmesh.Context, name: str) -> str:
    return await context.step(_greeting, name)


async def _greeting(name: str) -> str:
    return f"hello, {name}"


async def job_values(network: zmesh.AgentNetwork) -> AsyncIterator[object]:
    """What releases with functions, jobs and an inventory hand out as well."""
    await network.serve(zmesh.function(durable=True)(_greet), name="greet")
    job = await network.remote("greet").spawn(name="desk")
    await job.result(30.0)
    yield await job.status()
    yield (await job.steps())[0]
    yield await network.jobs.counts()
    yield (await network.functions())[0]
    network.invite()
    listing = await network.inventory()
    for each in (listing, listing.machines[0], listing.invitations[0], await network.policy_status()):
        yield each


async def typed_values(network: zmesh.AgentNetwork) -> AsyncIterator[object]:
    """What releases with typed topics and job output hand out as well."""
    news = network.topic("news", str)
    async with news.subscribe() as events:
        await news.publish("hello", key="desk")
        yield await events.receive(30.0)
    yield zmesh.AgentMessage(1, 2, b"7", encoding=zmesh.Encoding.JSON)
    yield zmesh.JobOutput(position=2, value="hello", step="greeting", supersedes=[1])
    yield await network.state.strong_usage()


async def values() -> list[object]:
    with tempfile.TemporaryDirectory() as home:
        settings = {"mesh": "kept", "node_id": "desk", "listen": "tcp://127.0.0.1:0", "durable_attempts": 1}
        async with zmesh.AgentNetwork(zmesh.NetworkConfig(home=Path(home), mdns=False, **settings)) as network:
            found = [*made_values(), *[each async for each in given_values(network)]]
            found += [each async for each in later_values(network)] if hasattr(network, "seal") else []
            found += [each async for each in job_values(network)] if hasattr(network, "jobs") else []
            found += [each async for each in typed_values(network)] if hasattr(network, "topic") else []
            return [*found, await network.drain()]


def record(folder: Path) -> None:
    """A value is left out if the release itself cannot load it."""
    surface = json.loads((folder / "surface.json").read_text(encoding="utf-8"))
    pickled = []
    for value in asyncio.run(values()):
        try:
            data = pickle.dumps(value)
            loaded = pickle.loads(data)  # noqa: S301 - just made
        except (AttributeError, TypeError) as error:
            print(f"left out {type(value).__name__}: {error}")
        else:
            pickled.append((type(loaded).__name__, data, contents(loaded)))
    by_name = {name: pickle.dumps(offered) for name, offered in references(surface)}
    (folder / "pickles.xz").write_bytes(lzma.compress(pickle.dumps({"references": by_name, "values": pickled})))


if __name__ == "__main__":
    record(Path(sys.argv[1]))
