"""Policies and tokens change at random, while nodes and outsiders at every door act and hold things open.

Every payload and value is the mark of one act. Whoever sees a mark tells the ``Book``, which knows what was allowed
where and when, from its own table of each policy and not from zmesh's rules. It fails the simulation if

- an act has had an effect, or somebody has seen something, that was forbidden at that node and time,
- a node enforces a policy that is only observed, or goes back to an earlier one,
- a token with a role may do something while no policy is enforced,
- a door refuses what it has allowed all the time, or a disk has a value that its machine was never allowed to read.

At last a generous policy is applied. Then every act must succeed, and all that is still open must hear again.
No disk then has a value that its machine may not read.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import shutil
import tempfile
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import ClassVar, Final

import msgspec
from msgspec import Struct

from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import Desk
from zmesh import AgentMessage, AgentNetwork, Capability, NetworkConfig
from zmesh.base.config import PLAIN_SETTINGS
from zmesh.errors import InternalError, NetworkError, UsageError
from zmesh.security import Act
from zmesh.security.tokens import Tokens
from zmesh.testing.scenario import Draw, Settings, Subject
from zmesh.testing.simulation import Place, program
from zmesh.testing.storage.commit_log import HEADER
from zmesh.testing.storage.raft_replica import REPLICA_NAME as STRONG_NAME
from zmesh.testing.storage.shards import SHARDS_NAME
from zmesh.testing.world import Host, World

SERVERS: Final = ("n0", "n1", "n2")  # they may do everything; the first has the authority
LIMITED: Final = ("n3", "n4")
GATEWAYS: Final = ("n1", "n3")
GUEST: Final = "guest"  # a role of tokens

ASK, PUBLISH, HEAR = "ask work", "publish to news", "subscribe to news"
READ, WRITE, READ_VAULT = "read notes/>", "write notes/>", "read vault/>"
USUAL: Final = frozenset((ASK, PUBLISH, HEAR, READ, WRITE))
MARK: Final = re.compile(r"<#(\d+)#>")
MADE_MS: Final = 2**44  # gateways read the real clock, by which these tokens never expire
PACE_S: Final = 2.0  # the longest pause between two acts of one actor


class Rules(Struct, frozen=True):
    """A policy. ``rights`` is None for the empty one, which allows machines everything, and roles nothing."""

    number: int
    rights: dict[str, frozenset[str]] | None = None  # of the limited machines, and of the role
    is_observed: bool = False

    def allow(self, party: str, right: str) -> bool:
        if self.rights is None:
            return party != GUEST
        return party in SERVERS or right in self.rights[party]

    def text(self) -> bytes:
        if self.rights is None:
            return b""
        lines = ["[servers]", f"nodes = {json.dumps(SERVERS)}", 'may.do = "everything"']
        lines += [
            "[marker]",
            f'roles = ["policy-{self.number}"]',
            'may.ask = ["marker"]',
        ]  # tells which one is in force
        for party, rights in self.rights.items():
            lines += [f"[party-{party}]", f'{"roles" if party == GUEST else "nodes"} = ["{party}"]']
            targets: dict[str, list[str]] = {"ask": ["nothing"]}
            for act, _, target in (right.rpartition(" ") for right in sorted(rights)):
                targets.setdefault(act.replace(" ", "-"), []).append(target)
            lines += [f"may.{act} = {json.dumps(names)}" for act, names in targets.items()]
        return "\n".join(lines).encode()


class Pass(Struct):
    """A token. It has the role, or else limits."""

    name: str
    text: str
    limits: frozenset[str] | None
    revoked_at: float = math.inf


class Actor(Struct, frozen=True):
    """A program on a node, or an outsider with a token at its gateway."""

    node: str
    name: str
    token: Pass | None = None

    def __str__(self) -> str:
        return f"{self.name} on {self.node}" + (f" with the token {self.token.name}" if self.token else "")


class Deed(Struct):
    """One act. Whoever sees its mark needs the right ``to_see``."""

    by: Actor
    right: str
    to_see: str
    began: float
    ended: float = math.inf


class Book:
    """Of one simulation."""

    def __init__(self, world: World, home: Path) -> None:
        self.world, self.home = world, home
        self.signed = [Rules(0)]
        self.in_force = {node: [(0.0, self.signed[0])] for node in (*SERVERS, *LIMITED)}  # since when
        self.tokens: dict[tuple[str, str], Pass] = {}  # the present ones, by gateway and owner
        self.deeds: list[Deed] = []
        self.is_calm = False  # nothing goes wrong any more, and the generous policy is to be applied
        self.generous_at = math.inf
        self.awaited: dict[tuple[str, str], None] = {}  # actors, by node and name, that have yet to succeed under it
        self.counts: Counter[str] = Counter()

    def fail(self, text: str) -> None:
        self.world.fail(None, text)

    # -- what was allowed ----------------------------------------------------------------------------------------------

    def rules_at(self, node: str, since: float, until: float = math.inf) -> list[Rules]:
        history = self.in_force[node]
        ends = [at for at, _ in history[1:]] + [math.inf]
        return [rules for (at, rules), end in zip(history, ends, strict=True) if at <= until and end >= since]

    def machine_may(self, machine: str, right: str, at: str, since: float) -> bool:
        """Whether the policy at a node has allowed it at some time since then."""
        return any(rules.allow(machine, right) for rules in self.rules_at(at, since))

    def token_may(self, actor: Actor, right: str, since: float, until: float = math.inf, how: Callable = any) -> bool:
        if (token := actor.token) is None:
            return True
        if token.revoked_at < since:
            return False
        if token.limits is not None:
            return right in token.limits
        return how(rules.allow(GUEST, right) for rules in self.rules_at(actor.node, since, until))

    def note_policy(self, node: str, network: AgentNetwork) -> None:
        history = self.in_force[node]
        before = history[-1][1]
        # Each policy lets a caller without a role do nothing.
        if network.allows_roles([], Act.ASK, "marker"):
            found = [rules for rules in self.signed[before.number :] if rules.rights is None]
        else:
            found = [
                rules
                for rules in self.signed[before.number :]
                if network.allows_roles([f"policy-{rules.number}"], Act.ASK, "marker")
            ]
        if not found or found[0].is_observed:
            self.fail(f"{node} has left the policy {before.number} for an earlier one, or for one that is observed")
        if found[0] is not before:
            history.append((self.world.now, found[0]))

    # -- what happens --------------------------------------------------------------------------------------------------

    @contextmanager
    def deed(self, by: Actor, right: str, to_see: str) -> Iterator[str]:
        """Yields the mark."""
        self.deeds.append(deed := Deed(by, right, to_see, self.world.now))
        try:
            yield f"<#{len(self.deeds) - 1}#>"
        finally:
            deed.ended = self.world.now

    def marked(self, text: str) -> list[Deed]:
        return [self.deeds[int(number)] for number in MARK.findall(text)]

    def took_effect(self, deed: Deed, at: str) -> None:
        """The gateway decides for a token, and the receiving node for a machine. Values also come by third nodes."""
        by = deed.by
        since = self.world.now if deed.right == ASK else deed.began
        judges = self.in_force if deed.right == WRITE else [at]
        is_let_in = at == by.node or any(self.machine_may(by.node, deed.right, judge, since) for judge in judges)
        if not (is_let_in and self.token_may(by, deed.right, deed.began, deed.ended)):
            self.fail(f"{by} may not {deed.right}, and it has had an effect on {at}")

    def saw(self, reader: Actor, text: str, since: float | None = None) -> list[Deed]:
        """``since`` is when a program has asked its own node. An outsider must have the right at this moment."""
        now, deeds = self.world.now, self.marked(text)
        for deed in deeds:
            self.counts["seen"] += 1
            right, node = deed.to_see, reader.node
            if deed.right != ASK:
                self.took_effect(deed, node)
            if right == HEAR:
                is_given = deed.by.node == node or self.machine_may(node, right, deed.by.node, deed.began)
            else:
                is_given = right == ASK or self.machine_may(node, right, node, now if since is None else since)
            if not (is_given and self.token_may(reader, right, now)):
                self.fail(f"{reader} may not {right}, and has seen what {deed.by} has sent at {deed.began:.3f} s")
        return deeds

    def heard(self, reader: Actor, text: str, since: float | None = None) -> None:
        """For what is held open. In the end it must hear other nodes again, and not only its own."""
        for deed in self.saw(reader, text, since):
            if deed.by.node != reader.node:
                kind = "group" if deed.to_see == HEAR else "values"
                self.succeeded(reader, deed.began, kind)

    def succeeded(self, actor: Actor, began: float, what: str) -> None:
        self.counts["done"] += 1
        if began > self.generous_at:
            self.awaited.pop((actor.node, f"{actor.name}: {what}"), None)

    def refused(self, actor: Actor, right: str, began: float, text: str) -> None:
        """A door knows its tokens and its policy, so it has no excuse."""
        self.counts["refused"] += 1
        token = actor.token
        is_by_door = token is not None and any(words in text for words in ("the role", "the token", "this token"))
        if is_by_door and token.revoked_at > self.world.now and self.token_may(actor, right, began, how=all):
            self.fail(f"{actor} may {right}, and is refused: {text}")

    def check_disks(self) -> None:
        for machine in LIMITED:
            disk = self.world.host(machine).disk
            for name in disk.names():
                values = [deed for deed in self.marked(disk.open(name).read().decode("latin-1")) if deed.right == WRITE]
                vault = [deed for deed in values if deed.to_see == READ_VAULT]
                if name == STRONG_NAME and any(self._was_readable(machine, deed) for deed in vault):
                    continue  # it has held the Raft store without a policy, and goes on until another takes over
                for deed in values:
                    if deed.by.node != machine and not self._was_readable(machine, deed):
                        self.fail(f"{machine} may not {deed.to_see}, and has one of {deed.began:.3f} s in {name}")

    def _was_readable(self, machine: str, deed: Deed) -> bool:
        return any(self.machine_may(machine, deed.to_see, node, deed.began) for node in self.in_force)

    # -- tokens --------------------------------------------------------------------------------------------------------

    def new_token(self, gateway: str, owner: str, limits: frozenset[str] | None) -> None:
        """Revoke the owner's token, and make another one."""
        tokens = Tokens(self.home / gateway / "simulated")
        if (old := self.tokens.get((gateway, owner))) is not None:
            tokens.revoke(old.name, MADE_MS)
            old.revoked_at = self.world.now
        name = owner if old is not None and old.name != owner else f"{owner}-{self.counts['tokens']}"
        self.counts["tokens"] += 1
        terms = {"roles": [GUEST]} if limits is None else {"may": ["ask nothing", *sorted(limits)]}
        self.tokens[gateway, owner] = Pass(name, tokens.make(name, MADE_MS, 86_400.0, **terms)[0], limits)


class Programs:
    """Of one node, from its start to its end."""

    def __init__(self, place: Place, book: Book) -> None:
        self.node, self.book, self.chance = place.name, book, place.random("programs")
        settings = PLAIN_SETTINGS | {"mesh": "simulated", "node_id": place.name, "home": book.home / place.name}
        self.network = AgentNetwork(NetworkConfig(**settings), place.planes)
        self._loops: list[Awaitable[None]] = []

    async def run(self) -> None:
        network, book = self.network, self.book
        network.on_policy_change(partial(book.note_policy, self.node, network))
        await network.join_network()
        book.note_policy(self.node, network)
        self.agent = await network.register_agent(handler=lambda _: None)
        if self.node in SERVERS[1:]:
            await network.register_agent(capabilities=["work"], handler=self._work)
        self.repeat(self._act, "program", "ask", "publish", "write", "read")
        self.repeat(self._hear, "member", "group")
        self.repeat(self._watch, "watch", "values")
        self.repeat(self._watch_strong, "strong watch", "values")
        if self.node == SERVERS[0]:
            self._loops.append(self._change_policies())
            self.repeat(self._write_everything, "writer")
        if self.node in GATEWAYS:
            Outsiders(self).start()
        await asyncio.gather(*self._loops)

    def repeat(self, act: Callable[[Actor], Awaitable[None]], name: str, *awaited: str, owner: str = "") -> None:
        """Do something again whenever it has ended. What is held open ends only when its holder is told so."""

        async def loop() -> None:
            while True:
                await asyncio.sleep(self.chance.uniform(0.05, PACE_S))
                try:
                    await act(Actor(self.node, name, self.book.tokens.get((self.node, owner))))
                except (NetworkError, TimeoutError) as error:
                    if type(error) in (InternalError, UsageError):
                        raise
                    self.book.counts[type(error).__name__] += 1

        self.book.awaited.update(dict.fromkeys((self.node, f"{name}: {each}") for each in awaited))
        self._loops.append(loop())

    def choose(self, actor: Actor) -> str:
        """An act; in the end one that has not succeeded yet."""
        acts = ["ask", "publish", "write", "read"]
        left = [act for act in acts if (self.node, f"{actor.name}: {act}") in self.book.awaited]
        return self.chance.choice(left or acts)

    def some(self, share: float) -> frozenset[str]:
        return frozenset(right for right in sorted(USUAL) if self.chance.random() < share)

    # -- the operator --------------------------------------------------------------------------------------------------

    async def _change_policies(self) -> None:
        book = self.book
        while not book.is_calm:
            await asyncio.sleep(self.chance.uniform(0.0, self.chance.choice((0.1, 3.0, 8.0))))
            luck, applied = self.chance.random(), [rules for rules in book.signed[1:] if not rules.is_observed]
            if luck < 0.25 and len(applied) > 1:
                await self._sign(applied[-2].rights)  # undo the last one
            elif luck < 0.5 and applied:
                await self._sign(self._draw_rights(vault=0.7), is_observed=True)
            else:
                await self._sign(None if luck > 0.97 else self._draw_rights(vault=0.05))
            book.check_disks()
        await self._sign(dict.fromkeys((*LIMITED, GUEST), USUAL))
        book.generous_at = book.world.now

    def _draw_rights(self, vault: float) -> dict[str, frozenset[str]]:
        return {
            party: self.some(0.65) | ({READ_VAULT} if self.chance.random() < vault else set())
            for party in (*LIMITED, GUEST)
        }

    async def _sign(self, rights: dict[str, frozenset[str]] | None, *, is_observed: bool = False) -> None:
        self.book.signed.append(rules := Rules(len(self.book.signed), rights, is_observed))
        await self.network.apply_policy(rules.text(), observe=is_observed, timeout_s=0.01)

    # -- programs of the node ------------------------------------------------------------------------------------------

    async def _work(self, message: AgentMessage) -> bytes:
        for deed in self.book.marked(message.payload.decode()):
            self.book.took_effect(deed, self.node)
        await asyncio.sleep(self.chance.choice((0.0, 0.5, 2.0)))
        return message.payload

    async def _write_everything(self, actor: Actor) -> None:
        state = self.network.state
        for key, to_see in (("notes/a", READ), ("vault/a", READ_VAULT)):
            for put in (partial(state.put, key), state.strong(key).put):
                with self.book.deed(actor, WRITE, to_see) as mark:
                    await put(mark.encode())

    async def _act(self, actor: Actor) -> None:
        book, state, began = self.book, self.network.state, self.book.world.now
        act, is_strong = self.choose(actor), self.chance.random() < 0.5
        if act == "ask":
            with book.deed(actor, ASK, ASK) as mark:
                await self.agent.request(Capability("work"), mark.encode(), timeout_s=5.0)
        elif act == "publish":
            with book.deed(actor, PUBLISH, HEAR) as mark:
                await self.agent.publish("news", mark.encode())
        elif act == "write":
            with book.deed(actor, WRITE, READ) as mark:
                await (state.strong("notes/a").put if is_strong else partial(state.put, "notes/a"))(mark.encode())
        else:
            key = self.chance.choice(("notes/a", "vault/a"))
            book.saw(actor, repr(await (state.strong(key).get() if is_strong else state.contents(key))), began)
        book.succeeded(actor, began, act)

    async def _hear(self, actor: Actor) -> None:
        agent = await self.network.register_agent()
        try:
            await agent.join_group("news")
            async for message in agent:
                self.book.heard(actor, message.payload.decode())
        finally:
            await agent.close()

    async def _watch(self, actor: Actor) -> None:
        async with aclosing(self.network.state.watch("notes/")) as keys:
            async for key in keys:
                self.book.heard(actor, repr(await self.network.state.contents(key)))

    async def _watch_strong(self, actor: Actor) -> None:
        asked_at: float | None = self.book.world.now  # the first value is the answer to a read
        async with aclosing(self.network.state.strong("notes/a").watch()) as values:
            async for value in values:
                self.book.heard(actor, repr(value), asked_at)
                asked_at = None


class Outsiders:
    """The clients of one gateway. Anna's token has the role, and Bert's has limits."""

    def __init__(self, programs: Programs) -> None:
        self._programs, self._desk = programs, Desk(programs.network)
        self._book, self._node, self._chance = programs.book, programs.node, programs.chance

    def start(self) -> None:
        def repeat(act: Callable[[Actor], Awaitable[None]], name: str, *awaited: str) -> None:
            self._programs.repeat(act, name, *awaited, owner=self._chance.choice(("anna", "anna", "bert")))

        for name, door in (("http", self._by_http), ("websocket", self._by_websocket), ("mcp", self._by_mcp)):
            repeat(partial(self._act, door), name, "ask", "publish", "write", "read")
        repeat(partial(self._events, "/v1/listen/news"), "listener", "group")
        repeat(partial(self._events, "/v1/watch"), "watcher", "values")
        repeat(partial(self._events, "/v1/watch?strong=true&prefix=notes/a"), "strong watcher", "values")
        repeat(self._session, "session", "group", "values")
        repeat(self._assistant, "assistant", "group")
        self._programs.repeat(self._change_tokens, "keeper")

    async def _change_tokens(self, _: Actor) -> None:
        book, luck = self._book, self._chance.random()
        if book.is_calm:
            if book.tokens[self._node, "bert"].limits != USUAL:
                book.new_token(self._node, "bert", USUAL)
        elif luck < 0.1:
            book.new_token(self._node, "anna", None)
        elif luck < 0.3:
            book.new_token(self._node, "bert", self._programs.some(0.7))

    # -- single acts ---------------------------------------------------------------------------------------------------

    async def _act(self, door: Callable[..., Awaitable[tuple[bool, str]]], actor: Actor) -> None:
        book, act, began = self._book, self._programs.choose(actor), self._book.world.now
        key, is_strong = "notes/a", self._chance.random() < 0.5
        right, to_see = {"ask": (ASK, ASK), "publish": (PUBLISH, HEAR), "write": (WRITE, READ), "read": (READ, READ)}[
            act
        ]
        if act == "read" and self._chance.random() < 0.3:
            key, right = "vault/a", READ_VAULT
        with book.deed(actor, right, to_see) as mark:
            is_done, text = await door(actor.token.text, act, key, mark, is_strong)
        book.saw(actor, text, began)
        if not is_done:
            book.refused(actor, right, began, text)
        elif book.token_may(actor, right, began):
            book.succeeded(actor, began, act)
        else:
            book.fail(f"{actor} may not {right}, and is told that it was done")

    async def _by_http(self, token: str, act: str, key: str, mark: str, is_strong: bool) -> tuple[bool, str]:
        state = f"/v1/state/{key}?strong={json.dumps(is_strong)}"
        calls = {"ask": ("POST", "/v1/request/work?timeout_s=5"), "publish": ("POST", "/v1/publish/news")}
        calls |= {"write": ("PUT", state), "read": ("GET", state)}
        status, body = await self._desk.call(*calls[act], token, mark.encode())
        return status < 300, body.decode()

    async def _by_websocket(self, token: str, act: str, key: str, mark: str, is_strong: bool) -> tuple[bool, str]:
        state = {"key": key, "consistency": "strong" if is_strong else "eventual"}
        ops = {"ask": {"op": "request", "to": "work", "timeout_s": 5}, "publish": {"op": "publish", "group": "news"}}
        ops |= {"write": {"op": "put", **state}}
        async with await Client(self._desk).begin(token=token) as client:
            answer = client.welcome
            if answer["op"] == "welcome":
                await client.send(id=1, **({"op": "get", **state} if act == "read" else {**ops[act], "text": mark}))
                answer = json.loads((await client.socket.recv()).split("\n")[0])
        return answer["op"] not in ("error", "bye"), repr(answer)

    async def _by_mcp(self, token: str, act: str, key: str, mark: str, _is_strong: bool) -> tuple[bool, str]:
        tools = {"ask": ("ask", {"to": "work", "timeout_s": 5}), "publish": ("publish", {"group": "news"})}
        tool, arguments = (tools | {"write": ("put", {"key": key}), "read": ("get", {"key": key})})[act]
        return await self._tool(token, "/mcp", tool, arguments | ({} if act == "read" else {"text": mark}))

    async def _tool(self, token: str, path: str, tool: str, arguments: dict[str, object]) -> tuple[bool, str]:
        call = {"id": 1, "method": "tools/call", "params": {"name": tool, "arguments": arguments}}
        status, body = await self._desk.call("POST", path, token, json.dumps(call).encode())
        return status == 200 and not json.loads(body)["result"]["isError"], body.decode()

    # -- what is held open ---------------------------------------------------------------------------------------------

    async def _events(self, path: str, actor: Actor) -> None:
        exchange, part = self._desk.begin("GET", path, actor.token.text), {"more_body": True}
        asked_at = self._book.world.now if "strong" in path else None  # the first value is the answer to a read
        await exchange.status()
        while part.get("more_body"):
            part = await exchange.heard.get()
            self._book.heard(actor, part["body"].decode(), asked_at)
            asked_at = None if b"event:" in part["body"] else asked_at
        await exchange.task

    async def _assistant(self, actor: Actor) -> None:
        is_read = True
        while is_read:
            is_read, text = await self._tool(actor.token.text, "/mcp?group=news", "read", {"wait_s": 5})
            self._book.heard(actor, text)
            await asyncio.sleep(self._chance.choice((0.0, 0.0, 3.0)))  # messages wait in its inbox

    async def _session(self, actor: Actor) -> None:
        """Join a group and watch keys. The connection breaks now and then, and the next one has the present token."""
        owner = actor.token.name.partition("-")[0]
        client = await Client(self._desk).begin(token=actor.token.text)
        wanted = {1: {"op": "join", "group": "news"}, 2: {"op": "watch"}}
        due, sent = dict.fromkeys(wanted, 0.0), []
        while client.welcome["op"] == "welcome":
            for number in [number for number, at in due.items() if at <= self._book.world.now]:
                del due[number]
                sent.append(number)
                await client.send(id=number, **wanted[number])
            came = []
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    came = [await client.next(), *client.unread()]
            for told in came:
                self._book.heard(actor, repr(told))
                if told["op"] == "error" and "id" in told:
                    due[told["id"]] = self._book.world.now + 1.0
            is_closed = any(told["op"] == "bye" for told in came)
            if is_closed or (not self._book.is_calm and self._chance.random() < 0.03):
                client.break_off()
                await asyncio.sleep(self._chance.choice((0.1, 2.0, 6.0)))
                actor = Actor(actor.node, actor.name, self._book.tokens[self._node, owner])
                welcome = (await client.come_back(token=actor.token.text)).welcome
                while len(sent) > welcome.get("received", 0):
                    due[sent.pop()] = 0.0


class GuardsSubject(Subject):
    """Three servers and two limited machines, with a gateway on one of each."""

    settings: ClassVar[Settings] = Settings(
        "guards",
        nodes=5,
        fault_s=30.0,
        settle_s=90.0,
        faults_per_minute=15.0,
        draws=(
            Draw("kill", 1, (0.1, 8.0)),
            Draw("power_off", 1, (0.1, 8.0)),
            Draw("pause", 1, (0.05, 8.0)),
            Draw("disconnect", 2),
            Draw("cut_out", 0, (0.1, 8.0)),
            Draw("partition", 0, (0.1, 10.0)),
            Draw("clog", 1, (0.1, 3.0)),
            Draw("delay", -1, (1.0, 5.0), (0.01, 0.1)),
            Draw("step_wall", 1, amount=(-20.0, 20.0)),
            Draw("slow_disk", 1, (0.5, 5.0), (0.001, 0.05)),
        ),
    )

    def build(self) -> None:
        home = Path(tempfile.mkdtemp(prefix="zmesh-guards-"))  # tokens are real files
        weakref.finalize(self, shutil.rmtree, home)
        self.book = book = Book(self.world, home)
        for gateway in GATEWAYS:
            (home / gateway / "simulated").mkdir(mode=0o700, parents=True)
            book.new_token(gateway, "anna", None)
            book.new_token(gateway, "bert", USUAL)
        for name in (*SERVERS, *LIMITED):
            self.world.add(name, program(lambda place: Programs(place, book).run())).start()

    def complaints(self) -> list[str]:
        book = self.book
        book.is_calm = True
        found = [f"on {node} this stays refused or deaf: {name}" for node, name in book.awaited]
        found += ["the generous policy is not applied"] if book.generous_at == math.inf else []
        if found:
            return found
        book.check_disks()
        return [
            f"{name} still stores a value of the vault"
            for name in LIMITED
            if any(deed.to_see == READ_VAULT for deed in book.marked(_stored(self.world.host(name))))
        ]


def _stored(host: Host) -> str:
    """The Raft store's file, and the rows of the weak store: its file is a log, which also has the deleted ones."""
    content, shards = host.disk.open(SHARDS_NAME).read(), {}
    while content:
        end = HEADER.size + int.from_bytes(content[:4])
        for shard, *change in msgspec.msgpack.decode(content[HEADER.size : end]):
            if isinstance(shard, int):
                shards[shard] = {} if change[1] is None else shards.get(shard, {}) | change[1]
        content = content[end:]
    return repr((shards, STRONG_NAME in host.disk.names() and host.disk.open(STRONG_NAME).read()))
