"""A machine that is taken out of the mesh: all others end what they have with it, and it stays out."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

import zmesh
from tests.support.real_meshes import PATIENCE_S, config, in_loop, until
from zmesh.node.control.handshake.enrolment import enrol
from zmesh.node.network import node_of as node_of_network
from zmesh.node.network import recorded_incidents_of
from zmesh.security import parse_join_string
from zmesh.security.crypto.keys import IdentityFile, curve_public_of, load
from zmesh.security.keystore import Keystore
from zmesh.testing import inspect_node
from zmesh.tools.commands.findings import latest_incidents

DAY_S = 86_400


class Machines:
    """Nodes that each have a home directory of their own, as on machines of their own."""

    def __init__(self, tmp_path: Path) -> None:
        self.home = tmp_path
        self.nodes: dict[str, zmesh.AgentNetwork] = {}

    def __getitem__(self, name: str) -> zmesh.AgentNetwork:
        return self.nodes[name]

    async def start(self, name: str, by: str | None = None, **settings: object) -> zmesh.AgentNetwork:
        """Start a machine's node. A new machine is admitted by the node ``by``."""
        home = self.home / name
        if by is not None and not home.exists():
            settings["join"] = self.nodes[by].invite()
        network = self.nodes[name] = zmesh.AgentNetwork(config(home, name, **settings))
        others = [node for node in self.nodes.values() if node.is_joined]
        await network.join_network(others[0].info().addresses if others else ())
        return network

    async def stop(self, name: str) -> None:
        await self.nodes.pop(name).leave_network()

    def _contact(self, name: str) -> Path:
        """The file that was written when the machine last heard of others."""
        (contact,) = (self.home / name).glob("*/members.msgpack")
        return contact

    def was_away(self, name: str) -> None:
        """As if the machine had been off for a day."""
        os.utime(self._contact(name), (time.time() - DAY_S,) * 2)

    def seems_away(self, name: str) -> bool:
        return time.time() - self._contact(name).stat().st_mtime > DAY_S / 2


@asynccontextmanager
async def machines(tmp_path: Path, *names: str) -> AsyncIterator[Machines]:
    """A mesh: the first machine has founded it, the others were admitted."""
    mesh = Machines(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(lambda: asyncio.gather(*(node.leave_network() for node in mesh.nodes.values())))
        for name in names:
            await mesh.start(name, by=names[0] if name != names[0] else None)
        await asyncio.gather(*(node.registry.wait_for_nodes(len(names), PATIENCE_S) for node in mesh.nodes.values()))
        yield mesh


def incidents(node: zmesh.AgentNetwork, kind: str) -> list[str]:
    return [each.reason for each in inspect_node(node).incidents_of(kind)]


def sees(node: zmesh.AgentNetwork, name: str) -> bool:
    return any(each.node_id == name for each in node.registry.nodes(zmesh.NodeStatus.ACTIVE))


def certificate_at(node: zmesh.AgentNetwork, name: str) -> bytes:
    """The certificate that a member shows, as this node knows it."""
    return inspect_node(node).certificates.get(name, b"")


async def retained_doors(node: zmesh.AgentNetwork, count: int) -> list[str]:
    """The first values that a new subscriber gets. Stored values arrive together, the oldest first."""
    async with asyncio.timeout(PATIENCE_S), node.topic("door", str).subscribe(last_values=True) as events:
        return [(await anext(events)).value for _ in range(count)]


async def retain_and_leave(mesh: Machines, name: str, value: str) -> None:
    await mesh[name].topic("door", str).publish(value, key=value, retain=True)
    await mesh.stop(name)
    await until(lambda: not sees(mesh["desk"], name), f"{name} has left")


@in_loop
async def test_retained_values_of_a_revoked_machine_are_withheld_until_it_is_reinstated(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief") as mesh:
        await retain_and_leave(mesh, "thief", "unlock")
        await mesh["desk"].topic("door", str).publish("honest", key="honest", retain=True)
        await mesh.stop("desk")
        desk = await mesh.start("desk")
        assert await retained_doors(desk, 2) == ["unlock", "honest"]
        await desk.revoke("thief")
        assert await retained_doors(desk, 1) == ["honest"]
        assert await retained_doors(await mesh.start("new", by="desk"), 1) == ["honest"]
        await desk.reinstate("thief")
        assert await retained_doors(desk, 2) == ["unlock", "honest"]


@in_loop
async def test_a_machine_that_gets_the_name_of_a_revoked_one_retains_values(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await retain_and_leave(mesh, "lamp", "old")
        await mesh["desk"].revoke("lamp")
        (tmp_path / "lamp").rename(tmp_path / "stolen")
        await mesh.start("lamp", join=mesh["desk"].invite(free_name="lamp"))
        await retain_and_leave(mesh, "lamp", "new")
        assert await retained_doors(mesh["desk"], 1) == ["new"]
        await mesh.stop("desk")
        assert await retained_doors(await mesh.start("desk"), 1) == ["new"]


@in_loop
async def test_all_others_end_what_they_have_with_a_revoked_machine(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp", "thief") as mesh:
        heard: list[bytes] = []
        for number, name in enumerate(mesh.nodes):
            agent = await mesh[name].register_agent(number, handler=lambda message: heard.append(message.payload))
            await agent.join_group("news")
        for node in mesh.nodes.values():
            for number in range(3):
                await node.registry.wait_for_agent(number)
        thief = await mesh["thief"].register_agent(9)
        await thief.request(1, b"before", timeout_s=PATIENCE_S)

        await mesh["desk"].revoke("thief")
        await until(lambda: not sees(mesh["lamp"], "thief") and not sees(mesh["desk"], "thief"), "it is gone")
        for name in ("thief", "lamp"):
            await until(lambda name=name: incidents(mesh[name], "revoked"), f"{name} is told")
            assert "thief was revoked by `zmesh revoke`" in incidents(mesh[name], "revoked")[0]
        heard.clear()
        with pytest.raises(zmesh.NetworkError):
            await thief.request(1, b"after", timeout_s=1.0)
        await thief.publish("news", b"after")
        await thief.broadcast(b"after")
        with pytest.raises(zmesh.UnknownAgent):
            await (await mesh["lamp"].register_agent(20)).request(9, b"to the thief", timeout_s=1.0)
        desk = await mesh["desk"].register_agent(21)
        await desk.publish("news", b"secret")
        await until(lambda: heard.count(b"secret") == 2, "the others hear each other")
        assert set(heard) <= {b"secret", b"after"}
        assert heard.count(b"after") <= 2  # the thief's own agent


@in_loop
async def test_a_program_of_less_than_a_second_was_in_touch_too(tmp_path: Path) -> None:
    """Else each such program would wait for a second at its start, to hear from two others who is revoked."""
    async with machines(tmp_path, "desk", "lamp") as mesh:
        await mesh.stop("lamp")
        mesh.was_away("lamp")
        lamp = await mesh.start("lamp")
        await lamp.registry.wait_for_nodes(2)
        await mesh.stop("lamp")
        assert not mesh.seems_away("lamp")


def curve_keys(home: Path, name: str) -> tuple[bytes, bytes]:
    stored = load(home / name / "default" / "nodes" / name / "identity.msgpack", IdentityFile)
    assert stored is not None
    return curve_public_of(stored.curve_secret), stored.curve_secret


def sockets_of(home: Path, thief: str, victim: zmesh.AgentNetwork) -> tuple[zmq.Context, list[zmq.Socket]]:
    """Connections to the control, data and publish ports, with the thief's keys and no node behind them."""
    public, secret = curve_keys(home, thief)
    server, _ = curve_keys(home, victim.node_id)
    base = int(victim.info().addresses[0].rpartition(":")[2])
    context, sockets = zmq.Context(), []
    for port, kind in (
        (base + 1, zmq.DEALER),
        (base + 2, zmq.DEALER),
        (base + 3, zmq.SUB),
    ):
        socket = context.socket(kind)
        socket.curve_publickey, socket.curve_secretkey = public, secret
        socket.curve_serverkey, socket.linger, socket.reconnect_ivl = server, 0, 10
        sockets.append(socket)
        socket.connect(f"tcp://127.0.0.1:{port}")
    sockets[-1].subscribe(b"")
    return context, sockets


@in_loop
async def test_connections_that_stand_are_cut_at_every_port_and_none_is_made_again(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief") as mesh:
        desk = mesh["desk"]
        context, sockets = sockets_of(tmp_path, "thief", desk)
        monitors = [socket.get_monitor_socket() for socket in sockets]
        agent = await desk.register_agent(1)
        try:
            for monitor in monitors:
                await until(lambda m=monitor: has_event(m, zmq.EVENT_HANDSHAKE_SUCCEEDED), "it is admitted")
            await desk.revoke("thief")
            for monitor in monitors:
                await until(lambda m=monitor: has_event(m, zmq.EVENT_DISCONNECTED), "it is cut")
            for _ in range(20):
                await agent.publish("news", b"secret")
            await until(lambda: inspect_node(desk).keys_refused >= 3, "it comes again and is refused")
            heard = []
            while sockets[-1].poll(0):
                heard.append(sockets[-1].recv())
            assert not [frame for frame in heard if b"secret" in frame]
        finally:
            for socket in sockets:
                socket.disable_monitor()
            context.destroy(0)


def has_event(monitor: zmq.Socket, wanted: int) -> bool:
    while monitor.poll(0):
        if recv_monitor_message(monitor)["event"] == wanted:
            return True
    return False


@in_loop
async def test_a_machine_that_was_away_hears_of_it_before_it_talks_to_the_revoked_one(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief", "lamp") as mesh:
        thief = mesh["thief"]
        await mesh.stop("lamp")
        mesh.was_away("lamp")
        await mesh["desk"].revoke("thief")
        await until(lambda: incidents(thief, "revoked"), "the thief is out")
        told: list[str] = []
        lamp = zmesh.AgentNetwork(config(tmp_path / "lamp", "lamp"))
        mesh.nodes["lamp"] = lamp
        watching = asyncio.create_task(_names_seen(lamp, told))
        await lamp.join_network([*thief.info().addresses, *mesh["desk"].info().addresses])
        await until(lambda: "desk" in told or sees(lamp, "desk"), "it is back")
        await until(
            lambda: incidents(lamp, "refused_introduction") or incidents(lamp, "refused_certificate"), "refused"
        )
        assert not [node for node in lamp.registry.nodes() if node.node_id == "thief"]
        watching.cancel()


async def _names_seen(network: zmesh.AgentNetwork, names: list[str]) -> None:
    await until(lambda: network.is_joined, "it joins")
    async for event in network.registry.watch():
        names.append(event.node.node_id)


@pytest.mark.slow
@in_loop
async def test_who_was_revoked_by_mistake_is_back_once_that_is_undone(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "lamp", "laptop") as mesh:
        await mesh["desk"].revoke("laptop")
        await until(lambda: not sees(mesh["lamp"], "laptop"), "it is out")
        with pytest.raises(zmesh.KeystoreError, match="is not a CA of the mesh"):
            await mesh["lamp"].reinstate("laptop")
        await mesh["desk"].reinstate("laptop")
        await until(lambda: sees(mesh["lamp"], "laptop") and sees(mesh["laptop"], "lamp"), "it is back")


@pytest.mark.parametrize("name", ["vault", pytest.param("laptop", marks=pytest.mark.slow)])
@in_loop
async def test_a_reinstatement_resolves_all_incidents_of_the_revocation(tmp_path: Path, name: str) -> None:
    """The vault's revocation also excludes the laptop, which the vault has admitted as a delegated CA."""

    def kinds_shown(node: zmesh.AgentNetwork, *later: zmesh.Incident) -> set[str]:
        shown = latest_incidents([*recorded_incidents_of(node), *later])
        return {each.kind for each in shown if "was revoked" in each.reason}

    async with machines(tmp_path, "desk", "vault") as mesh:
        if name == "laptop":
            await mesh["desk"].give_authority("vault")
            await mesh.stop("desk")
            await mesh.start("laptop", by="vault")
            await mesh.stop("laptop")
            await mesh.start("desk")
        desk = mesh["desk"]
        await until(lambda: sees(desk, "vault"), "they have met")
        await desk.revoke("vault")
        await until(lambda: "revoked" in kinds_shown(desk), "the desk has expelled it")
        await mesh.stop("vault")

        refused = mesh.nodes[name] = zmesh.AgentNetwork(config(tmp_path / name, name))
        joining = asyncio.create_task(refused.join_network(desk.info().addresses))
        await until(lambda: kinds_shown(refused) >= {"refused_by_peer", "seed_unanswered"}, "it is refused")
        joining.cancel()
        await asyncio.wait([joining])
        await until(lambda: "refused_introduction" in kinds_shown(desk), "the desk reports it")

        for node in (desk, refused):
            reinstated = zmesh.Incident(kind="reinstated", reason="", source="vault", count=1)
            another = zmesh.Incident(kind="reinstated", reason="", source="desk", count=1)
            assert kinds_shown(node, reinstated) == set()
            assert kinds_shown(node, another) == kinds_shown(node)
            assert {type(each) for each in node.past_incidents()} == {zmesh.Incident}


@pytest.mark.slow
@in_loop
async def test_while_the_founding_machine_is_away_another_one_admits_and_revokes(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "vault", "laptop") as mesh:
        await mesh["desk"].give_authority("vault")
        await until(lambda: [each.node_id for each in mesh["laptop"].authority()] == ["desk", "vault"], "all know it")
        await mesh.stop("desk")
        lamp = await mesh.start("lamp", by="vault")
        await until(lambda: sees(mesh["laptop"], "lamp") and sees(lamp, "laptop"), "it is admitted")
        await mesh["vault"].revoke("laptop")
        await until(lambda: not sees(lamp, "laptop"), "the other one is out")
        by_share = certificate_at(lamp, "lamp")

        desk = await mesh.start("desk")
        await until(lambda: sees(desk, "lamp"), "the founder is back")
        assert not sees(desk, "laptop")
        await until(lambda: certificate_at(lamp, "lamp") != by_share, "the root CA key certifies it")
        await until(lambda: certificate_at(desk, "lamp") == certificate_at(lamp, "lamp"), "it shows it")
        outcome = await desk.take_authority("vault")
        assert outcome.must_join_again == ()
        await until(lambda: [each.node_id for each in lamp.authority()] == ["desk"], "the share is taken back")
        assert sees(lamp, "vault")
        with pytest.raises(zmesh.KeystoreError, match="is not a CA of the mesh"):
            mesh["vault"].invite()


@pytest.mark.slow
@in_loop
async def test_a_node_enforces_a_former_delegates_policy_after_a_restart_until_it_is_replaced(tmp_path):
    strict = b'[everyone]\nmay.publish-to = ["news"]\n'
    async with machines(tmp_path, "desk", "vault", "lamp") as mesh:
        await mesh["desk"].give_authority("vault")
        await mesh.stop("desk")
        await mesh["vault"].apply_policy(strict)
        await mesh.stop("vault")
        await mesh.stop("lamp")

        desk = await mesh.start("desk")
        await desk.take_authority("vault")
        lamp = await mesh.start("lamp")
        await until(lambda: [each.node_id for each in lamp.authority()] == ["desk"], "the delegation has ended")
        await mesh.stop("lamp")
        lamp = await mesh.start("lamp")
        agent = await lamp.register_agent()
        with pytest.raises(zmesh.Refused):
            await agent.publish("orders", b"buy")

        await until(lambda: sees(desk, "lamp"), "the lamp has rejoined")
        status = await desk.apply_policy(strict.replace(b"news", b"orders"))
        assert "lamp" in status.reach.reached
        await agent.publish("orders", b"buy")


@in_loop
async def test_nobody_gets_the_name_of_a_machine_that_is_off_from_another_holder_of_the_authority(
    tmp_path: Path,
) -> None:
    """What a policy lets that machine do would be the newcomer's."""
    async with machines(tmp_path, "desk", "vault", "lamp") as mesh:
        await mesh["desk"].give_authority("vault")
        vault = mesh["vault"]
        await until(lambda: "lamp" in vault_knows(tmp_path), "vault has noted it")
        await mesh.stop("lamp")
        await until(lambda: not sees(vault, "lamp"), "it is off")

        newcomer = Keystore(tmp_path / "new", "default")
        assert await asyncio.to_thread(enrolled_by, vault.invite(), newcomer, "lamp") == "lamp-2"
        assert await asyncio.to_thread(enrolled_by, vault.invite(free_name="lamp"), newcomer, "lamp") == "lamp"


def vault_knows(home: Path) -> Mapping[str, bytes]:
    return Keystore(home / "vault", "default").open_rulings().members()


def enrolled_by(join: str, joiner: Keystore, name: str) -> str:
    """The name that a new machine gets."""
    return enrol(parse_join_string(join), *joiner.to_enrol(name), PATIENCE_S).name


@in_loop
async def test_a_session_key_is_not_used_after_its_reader_is_revoked(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief") as mesh:
        desk = mesh["desk"]
        sender = await desk.register_agent(1)
        await mesh["thief"].register_agent(3)
        await desk.registry.wait_for_agent(3, PATIENCE_S)
        await desk.wait_for_news()
        await sender.send(3, b"before", sealed=True)
        # As another process would. The event loop does not run meanwhile, so the node keeps its cached routes.
        node_of_network(desk).home.administration().revoke("thief", {}, time.time_ns() // 10**6)
        with pytest.raises(zmesh.UsageError, match="thief was revoked"):
            await sender.send(3, b"after", sealed=True)


@in_loop
async def test_nothing_is_sealed_for_a_revoked_member_of_a_group_and_the_others_get_theirs(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief") as mesh:
        desk = mesh["desk"]
        sender, heard = await desk.register_agent(1), []
        for node, agent_id in ((desk, 2), (mesh["thief"], 3)):
            await (await node.register_agent(agent_id, handler=heard.append)).join_group("family")
        await desk.registry.wait_for_agent(3, PATIENCE_S)
        while 3 not in [message.to_agent for message in heard]:  # until the sender knows that member
            await (await sender.publish("family", b"before", durable=True, sealed=True)).handled(PATIENCE_S)
        await desk.revoke("thief")
        await until(lambda: not sees(desk, "thief"), "it is out")
        await (await sender.publish("family", b"after", durable=True, sealed=True)).handled(PATIENCE_S)
        assert [message.to_agent for message in heard if message.payload == b"after"] == [2]
        assert desk.statistics().lost_unknown_agent == 1
        await sender.publish("family", b"at once", sealed=True)
        await until(lambda: heard[-1].payload == b"at once", "the other member has it")
        with pytest.raises(zmesh.UsageError, match="cannot seal data for 'thief': thief was revoked"):
            await desk.state.put("code", b"1234", readers=["desk", "thief"])


@in_loop
async def test_a_rewritten_value_is_no_longer_sealed_for_a_revoked_reader(tmp_path: Path) -> None:
    async with machines(tmp_path, "desk", "thief") as mesh:
        desk = mesh["desk"]
        await desk.state.put("door", b"1234", readers=["desk", "thief"])
        await desk.state.put("safe", b"1234", readers=["thief"])
        await desk.revoke("thief")
        await until(lambda: not sees(desk, "thief"), "it is out")
        await desk.state.put("door", b"5678")
        assert (await desk.state.get("door")).data == b"5678"
        with pytest.raises(zmesh.UsageError, match=r"'safe' was not written.*none of its readers is left"):
            await desk.state.put("safe", b"5678")
