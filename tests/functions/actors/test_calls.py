"""Calls of actors in the simulator. Most tests run twice: on the owner of the key, and forwarded by another host."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import zmesh
from tests.security.simulated.test_policy_changes import HUB, soon
from tests.support.meshes import simulated
from zmesh.testing import inspect_node

pytestmark = pytest.mark.computes
both_routes = pytest.mark.parametrize("route", ["direct", "forwarded"])


@zmesh.actor(idle_s=5)
@dataclass
class Log:
    lines: list[str] = field(default_factory=list)

    @zmesh.function
    async def add(self, line: str, seconds: float = 0) -> int:
        self.lines.append(line)
        await asyncio.sleep(seconds)
        return len(self.lines)

    @zmesh.function
    async def spell(self, word: str) -> AsyncIterator[str]:
        for letter in word:
            self.lines.append(letter)
            yield letter
            await asyncio.sleep(1)

    @zmesh.function
    def take_all(self) -> Iterator[str]:
        while self.lines:
            yield self.lines.pop()

    @zmesh.function(raises=KeyError)
    async def fail(self, context: zmesh.Context, how: str) -> Any:
        self.lines.append(how)
        match how:
            case "declared":
                raise KeyError(how)
            case "result":
                return object()
            case "type":
                self.lines.append(7)
            case "size":
                self.lines.append("x" * 17_000_000)
            case "attribute":
                self.count = 1
            case "late":
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(5)
            case _:
                context.delete_state()
                raise ValueError(how)
        return None

    @zmesh.function
    def delete(self, context: zmesh.Context) -> None:
        context.delete_state()

    @zmesh.function(read_only=True)
    async def read(self, seconds: float = 0) -> list[str]:
        await asyncio.sleep(seconds)
        lines = self.lines.copy()
        self.lines.clear()  # This changes only the copy of this call.
        return lines

    @zmesh.function(read_only=True)
    def where(self, context: zmesh.Context) -> tuple[str, str, str]:
        context.progress(0.5, "half")
        return context.network.node_id, context.actor_key, context.caller

    @zmesh.function
    async def ask(self, context: zmesh.Context, other: str, how: str = "add") -> None:
        await asyncio.sleep(0.1)
        if how == "stream":
            [letter async for letter in context.network.remote(Log.spell, key=other)("ab")]
        elif how == "read":
            await context.network.remote(Log.read, key=other)(2)
        else:
            await asyncio.wait_for(context.network.remote("Log.add", key=other)("asked"), 20)


async def key_on(caller, node_id):
    """Wait until the keys are spread over two hosts, and return one that this host owns."""
    while True:
        owners = {(await caller.remote(Log.where, key=key)())[0]: key for key in "abcdefgh"}
        await asyncio.sleep(0.5)
        if len(owners) == 2 and (await caller.remote(Log.where, key=owners[node_id])())[0] == node_id:
            return owners[node_id]


async def two_hosts(mesh, route="direct", **options):
    """Returns the hub, a key, and a function that makes remotes for that key whose calls arrive at the hub."""
    hub = await mesh.node("hub")
    other = await mesh.node("other")
    await hub.serve(Log, **options)
    await other.serve(Log, **options)
    key = await key_on(hub, "hub" if route == "direct" else "other")

    def remote(method, **options):
        agents = other.registry.agents(f"Log.{method.__name__}")
        (to,) = [agent.agent_id for agent in agents if agent.node_id == "hub"]
        return other.remote(method, key=key, to=to, **options)

    return hub, key, remote


@both_routes
@simulated
async def test_calls_of_one_key_run_in_turn_and_are_stored_before_the_reply(mesh, route):
    hub, key, remote = await two_hosts(mesh, route)
    stored = hub.state.strong(f"Log/{key}")
    assert sorted(await asyncio.gather(*(remote(Log.add)("x", 0.1) for _ in range(3)))) == [1, 2, 3]
    assert [letter async for letter in remote(Log.spell)("ab")] == ["a", "b"]
    assert zmesh.unpack(await stored.get(), Log) == Log(list("xxxab"))
    assert await hub.remote(Log.read, key="another")() == []
    assert await hub.remote("Log.take_all", key=key)() == list("baxxx")
    assert [line async for line in remote(Log.take_all)()] == []
    for _ in range(2):
        assert await remote(Log.add)("again") == 1
        await remote(Log.delete)()
        assert [line async for line in remote(Log.take_all)()] == []
        assert await stored.get() is None


@both_routes
@simulated
async def test_failed_call_leaves_the_state_unchanged(mesh, route):
    hub, _, remote = await two_hosts(mesh, route)
    await remote(Log.add)("first")
    for how, kind, text in [
        ("declared", KeyError, "declared"),
        ("deleting", zmesh.HandlerFailed, "Log.fail raised ValueError: deleting"),
        ("result", zmesh.HandlerFailed, "the result of Log.fail"),
        ("type", zmesh.HandlerFailed, r"does not match the types of its fields: .*lines\[2\]"),
        ("size", zmesh.HandlerFailed, "MessageTooLarge: the state of Log .* the limit is 16 MiB"),
        ("attribute", zmesh.HandlerFailed, "Log.count is not a field"),
        ("late", zmesh.RequestTimeout, "Log.fail"),
        (7, zmesh.InvalidArguments, "argument `how`"),
    ]:
        with pytest.raises(kind, match=text):
            await remote(Log.fail, timeout_s=1)(how)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(remote(Log.add)("cancelled", 2), 1)
    async with aclosing(remote(Log.spell)("abandoned much later")) as letters:
        while await anext(letters) != "h":
            pass
    assert await remote(Log.add, timeout_s=1)("second") == 2
    assert await remote(Log.read)() == ["first", "second"]
    assert not inspect_node(hub).incidents_of("keyed_failed")
    assert not inspect_node(hub).incidents_of("keyed_hung")


@both_routes
@simulated
async def test_read_only_call_does_not_wait_and_sees_only_stored_state(mesh, route):
    _, _, remote = await two_hosts(mesh, route)
    await remote(Log.add)("stored")
    adding = asyncio.create_task(remote(Log.add)("pending", 3))
    await asyncio.sleep(1)
    for _ in range(2):
        assert await remote(Log.read, timeout_s=0.1)() == ["stored"]
    assert await adding == 2
    assert await remote(Log.read)() == ["stored", "pending"]


@both_routes
@simulated
async def test_context_and_middleware_see_the_original_call_once(mesh, route):
    calls = []

    def audit(call):
        calls.append((call.function, call.caller))
        yield
        if call.function == "Log.add":
            raise PermissionError

    _, key, remote = await two_hosts(mesh, route, middleware=[audit])
    calls.clear()
    reports = []
    assert (await remote(Log.where, on_progress=reports.append)())[1:] == (key, "other")
    assert reports == [zmesh.Progress(0.5, "half")]
    assert calls == [("Log.where", "other")]
    with pytest.raises(zmesh.HandlerFailed, match="PermissionError"):
        await remote(Log.add)("refused")
    assert await remote(Log.read)() == []


@simulated
async def test_deadlock_fails_one_call_at_once(mesh):
    hub, key, _ = await two_hosts(mesh)
    other_key = await key_on(hub, "other")
    ask = hub.remote(Log.ask, key=key, timeout_s=1)
    for how in ("add", "stream"):
        with pytest.raises(zmesh.HandlerFailed, match=rf"deadlock: Log '{key}' waits for itself.*directly on self"):
            await ask(key, how)
    outcomes = await asyncio.gather(ask(other_key), hub.remote(Log.ask, key=other_key)(key), return_exceptions=True)
    (failure,) = filter(None, outcomes)
    assert "in one direction only" in str(failure)
    await hub.remote(Log.ask, key=key)(key, "read")
    await hub.remote(Log.ask, key=key)(other_key, "stream")


@simulated
async def test_idle_state_leaves_memory_and_a_change_in_the_store_is_never_overwritten(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Log)
    add = hub.remote(Log.add, key="k")
    await add("cached")
    await hub.state.strong("Log/k").put(zmesh.pack(Log(["edited"])))
    assert await hub.remote(Log.read, key="k")() == ["cached"]
    await asyncio.sleep(6)
    assert await hub.remote(Log.read, key="k")() == ["edited"]
    await hub.state.strong("Log/k").delete()
    with pytest.raises(zmesh.HandlerFailed, match="'Log/k' has changed in the store"):
        await add("rejected")
    assert await add("x" * (12 * 1024 - 1) * 1024) == 1
    assert not inspect_node(hub).incidents_of("actor_state_large")
    assert await add("x" * 1024) == 2
    assert inspect_node(hub).incidents_of("actor_state_large")


@simulated
async def test_stream_without_a_deadline_waits_for_the_first_owner(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Log)
    assert [letter async for letter in hub.remote(Log.spell, key="k")("ab")] == ["a", "b"]


@simulated
async def test_missing_or_invalid_key_is_explained(mesh):
    hub = await mesh.node("hub")
    await hub.serve(Log)
    for remote in (hub.remote("Log.add"), hub.remote(Log.add)):
        with pytest.raises(zmesh.InvalidArguments, match=r"argument `key`: .*Log is an actor"):
            await remote("line")
    for key in ("", "é" * 128, 7):
        with pytest.raises(zmesh.InvalidArguments, match="argument `key`"):
            await hub.remote("Log.add")("line", key=key)
    for key in ("k" * 255, "a/b c.*>é"):
        assert await hub.remote("Log.add")("line", key=key) == 1
    with pytest.raises(zmesh.UsageError, match="once for each worker"):
        await hub.remote("Log.add").all("line", key="k")
    with pytest.raises(zmesh.InvalidArguments, match="twice"):
        await hub.remote("Log.add", key="k")("line", key="other")


@simulated
async def test_closing_the_agent_hands_the_keys_over_to_a_host_with_other_code(mesh):
    @zmesh.actor(name="Log")
    @dataclass
    class Newer(Log):
        title: str = ""

        @zmesh.function
        def rename(self, title: str) -> str:
            before = self.title
            self.title = title
            return before

    hub = await mesh.node("hub")
    old = await mesh.node("old")
    await hub.serve(Newer)
    for key in "abcdefgh":
        await hub.remote(Newer.rename, key=key)("kept")
    for _ in range(2):
        host = await old.serve(Log)
        key = await key_on(hub, "old")
        count = await hub.remote(Log.add, key=key)("by old code")
        with pytest.raises(zmesh.HandlerFailed, match=r"on old, whose code has no method Log\.rename"):
            await hub.remote(Newer.rename, key=key)("early")
        await host.close()
        assert await hub.remote(Newer.rename, key=key)("kept") == "kept"
        assert await hub.remote(Log.add, key=key)("by new code") == count + 1
        await asyncio.sleep(1)
        assert len(hub.registry.agents("Log.add")) == 1


@simulated
async def test_policy_applies_to_each_method_and_only_hosts_may_forward(mesh):
    hub = await mesh.node("hub")
    await hub.state.strong("first").put(b"")
    hosts = [await mesh.node("one"), await mesh.node("two")]
    phone = await mesh.node("phone")
    await hub.registry.wait_for_nodes(4)
    policy = b"""
        [hosts]
        nodes = ["one", "two"]
        may = { offer = ["Log", "Log.*"], ask = ["Log"], read = ["Log/>"], write = ["Log/>"] }
        [phones]
        nodes = ["phone"]
        may.ask = ["Log.add", "Log.where", "Log"]
    """
    await hub.apply_policy(HUB + policy)
    agents = [await host.serve(Log) for host in hosts]
    await soon(lambda: len(phone.registry.agents("Log.where")) == 2)
    key = await key_on(phone, "one")
    assert sorted(await asyncio.gather(*(phone.remote(Log.add, key=key)("x") for _ in range(4)))) == [1, 2, 3, 4]
    with pytest.raises(zmesh.Refused, match=r"ask Log\.delete"):
        await phone.remote(Log.delete, key=key)()
    sender = await phone.register_agent()
    with pytest.raises(zmesh.Refused, match="may not offer Log"):
        await sender.request(agents[0].agent_id, zmesh.pack(["Log.delete", key, "hub", zmesh.pack({"key": key})]))
