"""The policy in random meshes: no handler runs that the policy in force on its node forbids, whatever goes wrong."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from itertools import count

import pytest

from tests.support.real_meshes import node_of
from zmesh import AgentMessage, AgentNetwork, Capability, MessageType, NetworkError, NodeStatus, Refused, Registry
from zmesh.messaging.mailboxes.table import UNKNOWN_S
from zmesh.security import AuditQuery
from zmesh.security.policy.rules import EVERYONE, Act
from zmesh.state.weak.access_check import HAND_OVER_S
from zmesh.testing import Draw, Place, Simulation, direct

NAMES = ("hub", "ada", "bob", "rogue")
SKILLS = ("clean", "cook", "drive")
GROUPS = ("news.home", "news.yard", "alarm")
STORM_S = 20.0
STORM = (
    Draw("pause", 1, (0.1, 3.0)),
    Draw("partition", 1, (0.5, 6.0)),
    Draw("kill", 1, (0.5, 4.0)),
    Draw("disconnect", 2),
)


def draw_policy(chance: random.Random) -> bytes:
    """Each node may do a random part of everything."""

    def some(items: tuple[str, ...]) -> str:
        return json.dumps(chance.sample(items, chance.randint(1, len(items))))

    lines = ["[all]", f"nodes = {json.dumps(NAMES)}", f"may.offer = {json.dumps(SKILLS)}"]
    for name in NAMES:
        lines += [f"[of-{name}]", f'nodes = ["{name}"]', f"may.ask = {some(SKILLS)}"]
        lines += [f"may.publish-to = {some(GROUPS)}", f"may.subscribe-to = {some((*GROUPS, 'news.>'))}"]
        lines += ['may.send-to = ["everyone"]'] if chance.random() < 0.2 else []
    return "\n".join(lines).encode()


class Judge:
    """Looks at each message that a handler gets."""

    def __init__(self) -> None:
        self.wrongs: list[str] = []
        self.handled: Counter[str] = Counter()

    def judge(self, network: AgentNetwork, skill: str, message: AgentMessage) -> None:
        """By the policy that is in force on this node now. The agents of a node trust each other."""
        own, sender, policy = (
            network.info().node_id,
            message.payload.decode(),
            node_of(network).access.enforced_or_observed,
        )
        if sender == own or own == "rogue":
            return
        act, target = (Act.ASK, skill) if message.group is None else (Act.PUBLISH, message.group)
        if message.group is None and message.message_type is MessageType.BROADCAST:
            act, target = Act.SEND, EVERYONE
        self.handled["without a policy" if policy is None else str(act)] += 1
        if policy is None:
            return
        of_sender = [grant for grant in policy.grants if grant.party == f"of-{sender}"]
        may_send_to_all = act is not Act.PUBLISH and any(grant.act is Act.SEND for grant in of_sender)
        patterns = [grant.target.replace(">", "*") for grant in of_sender if grant.act is act]
        if not may_send_to_all and not any(fnmatchcase(target, pattern) for pattern in patterns):
            self.wrongs.append(f"{own}: {sender} may not {act} {target}")


async def live(place: Place, judge: Judge, refused: Counter[str]) -> None:
    """Talk to everybody, about everything. The rogue obeys no policy, and the hub makes new ones."""
    chance = place.random("talk")
    async with place.network as network:

        def handler(skill: str) -> Callable[[AgentMessage], None]:
            return lambda message: judge.judge(network, skill, message)

        number = 10 * NAMES.index(place.name) + 1
        agents = [await network.register_agent(number + at, [skill], handler(skill)) for at, skill in enumerate(SKILLS)]
        for group in GROUPS:
            with suppress(Refused):
                await agents[0].join_group(group)
        payload = place.name.encode()
        while True:
            await asyncio.sleep(chance.uniform(0.0, 0.1))
            if place.name == "rogue":
                node_of(network).access.install(None)
            agent = chance.choice(agents)
            try:
                if place.name == "hub" and chance.random() < 0.03:
                    await network.apply_policy(draw_policy(chance), timeout_s=0.01)
                elif chance.random() < 0.5:
                    to = chance.choice([Capability(chance.choice(SKILLS)), chance.choice((1, 2, 11, 22))])
                    await agent.send(to, payload, durable=isinstance(to, int) and chance.random() < 0.3)
                elif chance.random() < 0.2:
                    await agent.broadcast(payload)
                else:
                    await agent.publish(chance.choice(GROUPS), payload)
            except NetworkError as error:
                refused[type(error).__name__] += 1
            refused["on arrival"] = max(refused["on arrival"], network.statistics().lost_refused)


# With the seed 253, the policy changes while a stored message is read from the disk.
@pytest.mark.parametrize("seed", [253, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 1))])
def test_no_handler_runs_that_the_policy_forbids(seed: int) -> None:
    judge, refused = Judge(), Counter[str]()
    simulation = Simulation(seed)

    async def scenario() -> None:
        for name in NAMES:
            simulation.start(name, lambda place: live(place, judge, refused))
        await asyncio.sleep(3.0)
        simulation.chaos(STORM, STORM_S)
        await asyncio.sleep(STORM_S)
        simulation.heal()
        await asyncio.sleep(5.0)

    try:
        direct(simulation.world, scenario())
        assert not judge.wrongs, f"{simulation.describe()}\n{judge.wrongs[:10]}"
        assert min(judge.handled[str(Act.ASK)], judge.handled[str(Act.PUBLISH)]) > 20, judge.handled
        assert refused["on arrival"] > 0, refused
        numbers = {host.rulings.policy.order.number for host in simulation.world.hosts.values()}
        assert len(numbers) <= 2  # the hub may have made one a moment ago
    finally:
        simulation.close()


async def hurry(place: Place, policy: bytes, refused: Counter[str]) -> None:
    """Register an agent, let it speak at once, and close it, again and again."""
    chance, number = place.random("hurry"), NAMES.index(place.name) + 1
    async with place.network as network:
        await network.register_agent(number, handler=lambda message: None)
        if policy and place.name == "hub":
            await network.apply_policy(policy, timeout_s=0.01)
        while True:
            agent = await network.register_agent()
            for _ in range(chance.randint(1, 3)):
                with suppress(NetworkError):
                    await agent.send(chance.randint(1, len(NAMES)), b"", durable=chance.random() < 0.3)
                    await agent.publish("news.home", b"")
            await asyncio.sleep(chance.choice((0.0, 0.0, 1.0)))
            await agent.close()
            await asyncio.sleep(chance.uniform(0.0, 0.3))
            refused[place.name] = network.statistics().lost_refused
            refused["handled"] += network.statistics().messages_delivered


@pytest.mark.parametrize("policy", [pytest.param(b"", marks=pytest.mark.slow), b'[everyone]\nmay.do = "everything"'])
def test_nothing_is_refused_that_is_allowed_however_new_the_agent(policy: bytes) -> None:
    refused, simulation = Counter[str](), Simulation(0)

    async def scenario() -> None:
        for name in NAMES:
            simulation.start(name, lambda place: hurry(place, policy, refused))
        await asyncio.sleep(3.0)
        simulation.chaos(STORM, STORM_S)
        await asyncio.sleep(STORM_S + 5.0)

    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()
    assert refused.pop("handled") > 100
    assert not +refused


def test_reports_on_the_whole_mesh_name_a_node_that_is_only_suspected() -> None:
    networks: dict[str, AgentNetwork] = {}

    async def stay(place: Place) -> None:
        async with place.network as network:
            networks[network.info().node_id] = network
            await asyncio.Event().wait()

    async def ask(place: Place) -> None:
        async with place.network as network:
            await network.registry.wait_for_nodes(2)
            networks["hub"] = network
            async for _ in network.registry.watch():
                if network.registry.nodes(NodeStatus.INACTIVE):
                    break
            search = network.search_audit_logs(AuditQuery(), timeout_s=0.5)
            status, found = await asyncio.gather(network.policy_status(), search)
            named.extend([[each.node_id for each in status.nodes], sorted(each.node_id for each in found)])

    async def scenario() -> None:
        await simulation.until(lambda: len(networks) == 2, 10.0, "a mesh")
        simulation.world.hosts["ada"].pause_for(10.0)
        await simulation.until(lambda: named, 10.0, "the reports")

    named: list[list[str]] = []
    simulation = Simulation(0)
    try:
        simulation.start("hub", ask)
        simulation.start("ada", stay)
        direct(simulation.world, scenario())
    finally:
        simulation.close()
    assert named == [["ada", "hub"]] * 2


HOME = b'[hub]\nnodes = ["hub"]\nmay.offer = ["lights", "doors"]\n[phone]\nnodes = ["phone"]\nmay.ask = ["lights"]'


def run_hub_and_phone(hub, phone):
    """Run ``hub(simulation, network)`` and ``phone(simulation, network)``, once their nodes know each other."""
    simulation, ended = Simulation(0), []

    async def main(place):
        async with place.network as network:
            await network.registry.wait_for_nodes(2)
            await (hub if place.name == "hub" else phone)(simulation, network)
            ended.append(place.name)
            await asyncio.Event().wait()

    async def scenario():
        for name in ("hub", "phone"):
            simulation.start(name, main)
        await simulation.until(lambda: len(ended) == 2, 60.0, "the end of both")

    try:
        direct(simulation.world, scenario())
    finally:
        simulation.close()


@pytest.mark.parametrize("unknown_s", [0.0, UNKNOWN_S / 2, 2 * UNKNOWN_S])
def test_a_stream_ends_when_it_is_not_allowed_any_more(unknown_s, monkeypatch):
    """For ``unknown_s`` after the new policy, the hub does not know the agent that has asked."""
    is_streaming = []

    async def numbers(_):
        for number in count():
            yield b"%d" % number
            await asyncio.sleep(0.1)

    async def hub(simulation, network):
        await network.register_agent(1, ["lights"], numbers)
        await network.register_agent(2, ["doors"], numbers)
        await simulation.until(lambda: is_streaming, 10.0)
        agents_of = Registry.agents_of
        with monkeypatch.context() as patch:
            if unknown_s:
                patch.setattr(
                    Registry, "agents_of", lambda self, node: {} if node == "phone" else agents_of(self, node)
                )
            await network.apply_policy(HOME)
            await asyncio.sleep(unknown_s)

    async def phone(_, network):
        agent, clock = await network.register_agent(7), asyncio.get_running_loop().time
        await network.registry.wait_for_agent(2)
        lights, doors = agent.stream(1, b""), agent.stream(2, b"")
        assert (await anext(lights), await anext(doors)) == (b"0", b"0")
        is_streaming.append(began := clock())
        with pytest.raises(Refused, match="does not allow phone to ask doors"):
            async for _ in doors:
                pass
        assert clock() - began == pytest.approx(min(unknown_s, UNKNOWN_S), abs=1.0)
        for _ in range(100):  # more than had come by then
            await anext(lights)

    run_hub_and_phone(hub, phone)


def test_applying_a_policy_waits_for_a_silent_node_and_then_names_it():
    async def hub(simulation, network):
        clock = asyncio.get_running_loop().time
        with simulation.paused("phone"):
            began = clock()
            assert (await network.apply_policy(HOME, timeout_s=1.0)).missing == ["phone"]
            assert 1.0 <= clock() - began < 5.0
        assert (await network.apply_policy(HOME)).missing == []

    async def phone(*_):
        pass

    run_hub_and_phone(hub, phone)


def test_what_a_node_writes_against_its_own_policy_is_taken_back():
    policy = b'[hub]\nnodes = ["hub"]\nmay.do = "everything"\n[phone]\nnodes = ["phone"]\nmay.write = ["rooms.>"]'

    async def hub(_, network):
        await network.state.register("doors.front").set("locked")
        await network.apply_policy(policy)
        async for value in network.state.register("rooms.light").watch():
            if value == "on":
                break
        assert await network.state.register("doors.front").value() == "locked"
        assert await network.state.counter("doors.opened").value() == 0

    async def phone(_, network):
        front = network.state.register("doors.front")
        await front.value()
        await asyncio.sleep(HAND_OVER_S + 5.0)
        node_of(network).access.install(None)  # a machine that somebody has tampered with
        await front.set("open")
        await network.state.counter("doors.opened").add(5)
        await network.state.register("rooms.light").set("on")

    run_hub_and_phone(hub, phone)


def test_a_question_is_about_the_party_if_a_node_has_the_same_name():
    async def hub(_, network):
        await network.apply_policy(b'[hub]\nnodes = ["phone"]\nmay.publish-to = ["news"]')
        assert network.explain_policy("hub may publish to news")[1].is_allowed

    run_hub_and_phone(hub, lambda *_: asyncio.sleep(2.0))


def test_a_durable_message_to_a_group_waits_until_its_agent_is_in_that_group():
    """Otherwise the right to publish to one group would be the right to send to any agent."""
    stored, heard = [], []

    async def hub(simulation, network):
        await network.apply_policy(b'[everyone]\nmay.subscribe-to = ["news"]\nmay.publish-to = ["news"]')
        member = await network.register_agent(3)
        await member.join_group("news")
        await simulation.until(lambda: stored, 10.0)
        await member.close()
        outsider = await network.register_agent(3, handler=heard.append)
        await asyncio.sleep(10.0)
        assert heard == []
        await outsider.join_group("news")
        await simulation.until(lambda: heard, 40.0)  # at its next attempt

    async def phone(_, network):
        await asyncio.sleep(2.0)
        receipt = await (await network.register_agent(7)).publish("news", b"21", durable=True)
        await receipt.delivered()
        stored.append(receipt)

    run_hub_and_phone(hub, phone)
