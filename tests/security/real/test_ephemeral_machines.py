"""Ephemeral machines and ``zmesh forget``, with real nodes, each in a home of its own."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import zmesh
from tests.security.makers import OPEN_POLICY
from tests.security.real.test_audit import entries
from tests.security.real.test_revoked import incidents, sees
from tests.support.real_meshes import PATIENCE_S, config, in_loop, until
from tests.tools.programs import Event, node_here, run, run_here, run_via_node, start_node
from zmesh.base.records import StrongPart, VoterPreference
from zmesh.node.network import node_of
from zmesh.security import Act, AuditEvent, PolicyError, PolicyOrder
from zmesh.security.crypto.certificates import BroadcastSigner, Verifier
from zmesh.security.keystore import Keystore
from zmesh.security.policy.enforcer import former_roles
from zmesh.security.policy.signed import sign_policy


class Site:
    """A server that has founded a mesh, and the machines that join it."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self._directory = directory
        self._stack = stack

    async def start(self, home: str, name: str | None, join: str | None = None, **settings: Any) -> zmesh.AgentNetwork:
        node = zmesh.AgentNetwork(config(self._directory / home, name, join=join, **settings))
        await node.join_network()
        self._stack.push_async_callback(node.leave_network)
        return node


@asynccontextmanager
async def site_in(directory: Path) -> AsyncIterator[tuple[Site, zmesh.AgentNetwork]]:
    async with AsyncExitStack() as stack:
        site = Site(directory, stack)
        yield site, await site.start("server", "server")


async def run_once(site: Site, server: zmesh.AgentNetwork, home: str, name: str, join: str) -> None:
    node = await site.start(home, name, join)
    await until(lambda: sees(server, name), "the server sees it")
    await node.leave_network()
    await until(lambda: not sees(server, name), "the server sees that it has left")


def has_replica(home: Path) -> bool:
    return any(home.rglob("strong.sqlite"))


async def names_in_inventory(node: zmesh.AgentNetwork) -> list[str]:
    return [machine.name for machine in (await node.inventory()).machines]


@in_loop
async def test_ephemeral_machines_neither_vote_nor_hold_a_replica(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await server.state.strong("key").put(b"value")
        join = server.invite(machines=2, ephemeral=True)
        workers = [await site.start(name, name, join, voter=True) for name in ("worker1", "worker2")]
        await site.start("spare", "spare", server.invite(), voter=True)
        await until(lambda: has_replica(tmp_path / "spare"), "a machine that came later has a replica")
        status = await workers[0].state.strong_status()
        assert [member.node_id for member in (*status.voters, *status.learners)] == ["server", "spare"]
        assert not any(has_replica(tmp_path / name) for name in ("worker1", "worker2"))
        with pytest.raises(zmesh.UsageError, match="is ephemeral"):
            await server.state.strong_set_voter("worker1", True)
        record = server.registry.table.nodes["worker1"].record
        assert (record.voter_preference, record.strong) == (VoterPreference.NO_VOTE, StrongPart.NONE)


@in_loop
async def test_an_ephemeral_machine_gets_neither_the_authority_nor_rights_by_its_name(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await server.apply_policy(OPEN_POLICY)
        await site.start("worker", "worker", server.invite(ephemeral=True, roles=["ci"]))
        await until(lambda: sees(server, "worker"), "the server sees it")
        listing = await server.inventory()
        assert [(each.roles, each.is_ephemeral) for each in listing.machines] == [((), False), (("ci",), True)]
        assert [(each.roles, each.is_ephemeral) for each in listing.invitations] == [(("ci",), True)]
        with pytest.raises(zmesh.UsageError, match="is an ephemeral machine"):
            await server.give_authority("worker")
        with pytest.raises(PolicyError, match="use a role instead"):
            await server.apply_policy(b'[all]\nnodes = ["server", "worker"]\nmay.do = "everything"\n')


@in_loop
async def test_the_name_of_an_ephemeral_machine_is_free_as_soon_as_it_has_left(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=9, ephemeral=True)
        await run_once(site, server, "first", "worker", join)
        assert await names_in_inventory(server) == ["server"]
        second = await site.start("second", "worker", join)
        third = await site.start("third", "worker", join)
        assert [second.info().node_id, third.info().node_id] == ["worker", "worker-2"]
        await until(lambda: sees(server, "worker") and sees(server, "worker-2"), "the server sees both")


@in_loop
async def test_a_machine_whose_name_was_given_away_cannot_pose_as_its_successor(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=9, ephemeral=True)
        await run_once(site, server, "first", "worker", join)
        await run_once(site, server, "second", "worker", join)
        await until(lambda: entries(tmp_path / "server", AuditEvent.MEMBER_FORGOTTEN), "the release is in force")
        first = await site.start("first", "worker")
        await until(lambda: incidents(first, "refused_by_peer"), "it is refused")
        assert "was forgotten, and another machine has its name now" in incidents(first, "refused_by_peer")[0]
        assert not sees(server, "worker")


@in_loop
async def test_a_forgotten_ephemeral_machine_with_a_join_string_joins_again(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=9, ephemeral=True)
        await run_once(site, server, "first", "worker", join)
        await site.start("second", "worker", join)
        await until(lambda: entries(tmp_path / "server", AuditEvent.MEMBER_FORGOTTEN), "the release is in force")
        first = await site.start("first", "worker", join)
        assert first.info().node_id == "worker-2"
        await until(lambda: sees(server, "worker-2"), "it is back")


@in_loop
async def test_an_ephemeral_machine_that_restarts_uses_no_second_admission(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=9, ephemeral=True)
        for _ in range(2):
            await run_once(site, server, "worker", "worker", join)
        assert [each.left for each in (await server.inventory()).invitations] == [8]
    assert not Keystore(tmp_path / "server", "default").rulings().in_force()


@in_loop
async def test_a_forgotten_machine_frees_its_name_and_keeps_its_invitation(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=2)
        await run_once(site, server, "old", "laptop", join)
        assert not (await server.reach()).is_complete
        with pytest.raises(zmesh.KeystoreError, match="run `zmesh forget laptop`"):
            await site.start("new", "laptop", join)
        done = await asyncio.to_thread(run, "zmesh", "forget", "laptop", "--json", home=tmp_path / "server")
        assert (done.returncode, json.loads(done.stdout)["node_id"]) == (0, "laptop")
        assert (await server.reach()).is_complete
        assert await names_in_inventory(server) == ["server"]
        old = await site.start("old", "laptop")
        await until(lambda: incidents(old, "refused_by_peer"), "its certificate is refused")
        await site.start("new", "laptop", join)
        await until(lambda: sees(server, "laptop"), "the new machine has the name")


@pytest.mark.parametrize(
    ("name", "reason"),
    [("server", "cannot forget itself"), ("lamp/2", "only a whole machine"), ("lamp", "is a CA machine")],
)
@in_loop
async def test_what_cannot_be_forgotten(tmp_path: Path, name: str, reason: str) -> None:
    async with site_in(tmp_path) as (site, server):
        await site.start("lamp", "lamp", server.invite())
        await until(lambda: sees(server, "lamp"), "the server sees it")
        await server.give_authority("lamp")
        with pytest.raises(zmesh.UsageError, match=reason):
            await server.forget(name)


@pytest.mark.slow
@pytest.mark.parametrize("is_ephemeral", [True, False])
def test_a_destroyed_machine_fails_no_command_once_it_is_forgotten(tmp_path: Path, is_ephemeral: bool) -> None:
    home = tmp_path / "server"
    with node_here(home, "--name", "server", "--preset", "lan") as server:
        server.event("banner")
        invited = run_here("zmesh", "invite", *(["--ephemeral"] if is_ephemeral else []), home=home)
        join = invited.stdout.decode().strip()
        with start_node(tmp_path / "runner", "--name", "runner", "--join", join, "--preset", "lan") as runner:
            server.event("node_joined")
            runner.signal(signal.SIGKILL)
        server.event("node_died")
        if not is_ephemeral:
            assert run_via_node("losses", "--all", home=home).returncode == 5
            assert b"zmesh forget" in run_via_node("doctor", home=home).stdout
            assert run_via_node("forget", "runner", home=home).returncode == 0
        for words in (["losses", "--all"], ["role", "server", "--none"], ["machines"], ["audit", "search", "--all"]):
            done = run_via_node(*words, home=home)
            assert (done.returncode, words) == (0, words), done.stderr
        assert b"runner" not in run_via_node("doctor", home=home).stdout


@in_loop
async def test_the_peer_cache_has_no_addresses_of_ephemeral_machines(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        lamp = await site.start("lamp", "lamp", server.invite())
        await site.start("worker", "worker", server.invite(ephemeral=True))
        await until(lambda: sees(server, "lamp") and sees(server, "worker"), "the server sees both")
        own = server.info().addresses
        await server.leave_network()
        assert set(Keystore(tmp_path / "server", "default").remembered()) - set(own) == set(lamp.info().addresses)


@in_loop
async def test_a_machine_that_knows_that_it_was_forgotten_does_not_start(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite()
        laptop = await site.start("laptop", "laptop", join)
        await until(lambda: sees(server, "laptop"), "the server sees it")
        await server.forget("laptop")
        await until(lambda: incidents(laptop, "revoked"), "it has learnt that it was forgotten")
        await laptop.leave_network()
        with pytest.raises(zmesh.InvitationError, match="the machine laptop was forgotten"):
            await site.start("laptop", "laptop")
        with pytest.raises(zmesh.InvitationError, match=r"has forgotten this machine.*already used"):
            await site.start("laptop", "laptop", join)
        await site.start("laptop", "laptop", server.invite())
        await until(lambda: sees(server, "laptop"), "it is back")


def replicas_at(node: zmesh.AgentNetwork) -> list[str]:
    return [candidate.node for candidate in node_of(node).state_host.weak.shard_map.nodes.find_candidates()]


@in_loop
async def test_ephemeral_machines_hold_no_replicas_of_weak_state_while_a_permanent_one_is_up(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=2, ephemeral=True)
        first, second = [await site.start(name, name, join) for name in ("first", "second")]
        for node in (server, first, second):
            await node.registry.wait_for_nodes(3, PATIENCE_S)
            assert replicas_at(node) == ["server"]
        await first.state.register("plan").set(b"go")
        await first.state.flushed()
        assert await server.state.register("plan").value() == b"go"

        await server.leave_network()
        await until(lambda: replicas_at(first) == replicas_at(second) == ["first", "second"], "they stand in")
        await first.state.register("note").set(b"hi")
        with pytest.raises(zmesh.MinorityPartition, match="no permanent machine has stored"):
            await first.state.flushed()
        assert await second.state.register("note").value() == b"hi"


@in_loop
async def test_ephemeral_machines_that_write_one_after_another_share_a_replica_id(tmp_path: Path) -> None:
    """Each replica id stays in a shard for ever."""
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=3, ephemeral=True)
        for name in ("first", "second", "third"):
            runner = await site.start(name, name, join)
            await runner.state.counter("runs").add(1)
            await runner.leave_network()
        assert await server.state.counter("runs").value() == 3
        (shard,) = [copy.shard for copy in node_of(server).state_host.weak.copies.values() if copy.shard.items("runs")]
        assert len(shard.items("runs")) == 1


@pytest.mark.slow
def test_a_forgotten_node_without_a_join_string_says_so_once_and_exits(tmp_path: Path) -> None:
    home = tmp_path / "laptop"
    with node_here(tmp_path / "server", "--name", "server") as server:
        with node_here(home, "--name", "laptop", "--join", server.invite()) as laptop:
            laptop.expect(partial(has_joined, "server"))
            server.expect(partial(has_joined, "laptop"))
        server.event("node_left")
        assert run_via_node("forget", "laptop", home=tmp_path / "server").returncode == 0
        with start_node(home) as restarted:
            code, errors = restarted.wait()
        assert (code, f"{errors}{restarted.events}".count("the machine laptop was forgotten")) == (3, 1)


@pytest.mark.slow
def test_a_running_node_with_a_join_string_joins_again_when_it_is_forgotten(tmp_path: Path) -> None:
    home = tmp_path / "server"
    with node_here(home, "--name", "server") as server:
        join = run_here("zmesh", "invite", "--ephemeral", "--machines", "2", home=home).stdout.decode().strip()
        with start_node(tmp_path / "worker", "--name", "worker", "--join", join) as worker:
            before = worker.event("banner")["fingerprint"]
            worker.expect(partial(has_joined, "server"))
            server.expect(partial(has_joined, "worker"))
            run_via_node("forget", "worker", home=home)
            after = worker.expect(lambda event: event["event"] == "banner" and event["fingerprint"] != before)
            assert after["node_id"] == "worker"
            server.expect(lambda event: event.get("node", {}).get("fingerprint") == after["fingerprint"])


def has_joined(name: str, event: Event) -> bool:
    return event["event"] == "node_joined" and event["node"]["node_id"] == name


SERVERS_AND_GUESTS = b"""
[servers]
nodes = ["server", "spare", "build"]
may.do = "everything"

[guests]
roles = ["guest"]
may.ask = ["echo"]
"""


@in_loop
async def test_no_ca_gives_the_name_of_a_forgotten_server_to_an_ephemeral_machine(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        spare = await site.start("spare", "spare", server.invite())
        await run_once(site, server, "build", "build", server.invite())
        await until(lambda: sees(server, "spare"), "the server sees the spare")
        await server.give_authority("spare", timeout_s=PATIENCE_S)
        await server.apply_policy(SERVERS_AND_GUESTS)
        await server.forget("build")
        for number, issuer in enumerate((spare, server), start=2):
            guest = await site.start(f"guest{number}", "build", issuer.invite(ephemeral=True, roles=["guest"]))
            assert guest.node_id == f"build-{number}"
            await until(partial(sees, server, guest.node_id), "the server sees it")


@in_loop
async def test_a_policy_that_names_an_ephemeral_machine_later_grants_it_nothing(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        for number, capability in enumerate(("echo", "salaries"), start=1):
            await server.register_agent(number, [capability], handler=lambda message: message.payload)
        await server.apply_policy(OPEN_POLICY)
        guest = await site.start("build", "build", server.invite(ephemeral=True, roles=["guest"]))
        second = await site.start("build", "build/2")
        # A CA that has not heard of the machine yet would sign this policy.
        keystore = Keystore(tmp_path / "server", server.info().mesh)
        authority = keystore.authority()
        rulings = keystore.rulings()
        order = PolicyOrder(authority.mesh_id, rulings.policy.order.number + 1, SERVERS_AND_GUESTS, False, "server", 0)
        assert rulings.merge([sign_policy(order, authority.sign_ruling)], print)
        rulings.store()
        await until(lambda: not server.allows_roles(["guest"], Act.ASK, "salaries"), "the policy is in force")
        for node in (guest, second):
            await node.registry.wait_for_capability("salaries", PATIENCE_S)
            agent = await node.register_agent()
            assert (await agent.request(1, b"hello")).payload == b"hello"
            with pytest.raises(zmesh.Refused):
                await agent.request(2, b"")
            assert not node_of(server).access.may_offer(node.node_id, "salaries")


SENDERS_POLICY = (
    b'[servers]\nnodes = ["server"]\nmay.administer = true\nmay.read = [">"]\nmay.write = [">"]\n'
    b'[web]\nroles = ["web"]\nmay.publish-to = ["orders"]\n'
    b'[billing]\nroles = ["billing"]\nmay.subscribe-to = ["orders"]\n'
)


@in_loop
async def test_durable_events_of_a_departed_machine_are_judged_by_its_role(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await server.apply_policy(SENDERS_POLICY)
        join = server.invite(roles=["billing"], ephemeral=True)
        first = await site.start("first", "first", join)
        async with first.topic("orders", int).subscribe(queue="billing", durable=True):
            web = await site.start("web", "web", server.invite(roles=["web"], ephemeral=True))
            await until(lambda: node_of(web).record.has_durable_groups, "the publisher knows the group")
        await first.leave_network()
        await until(lambda: not sees(web, "first"), "the subscriber has left")
        await web.topic("orders", int).publish(1, durable=True)
        await web.leave_network()
        # The server forgets the publisher, so that the next subscriber never learns of it.
        await server.leave_network()
        server = await site.start("server", "server")
        second = await site.start("second", "second", server.invite(roles=["billing"], ephemeral=True))
        async with second.topic("orders", int).subscribe(queue="billing", durable=True) as events:
            event = await events.receive(PATIENCE_S)
        assert (event.value, event.publisher) == (1, "web")


@in_loop
async def test_sealed_message_that_a_deploy_loses_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with site_in(tmp_path) as (site, server):
        old = await site.start("old", "old", server.invite(ephemeral=True))
        await old.register_agent(7)
        await until(lambda: server.registry.home_of(7) == "old", "the server knows the agent")
        sender = await server.register_agent()
        sealed = await sender.send(7, b"secret", durable=True, sealed=True)
        plain = await sender.send(7, b"plain", durable=True)
        await plain.delivered(PATIENCE_S)
        await old.leave_network()
        assert "1 that its agents have not handled" in caplog.text
        new = await site.start("new", "new", server.invite(ephemeral=True))
        await new.register_agent(7, handler=lambda _message: None)
        with pytest.raises(zmesh.NetworkError, match="cannot decrypt a sealed message"):
            await sealed.handled(PATIENCE_S)
        await plain.handled(PATIENCE_S)
        assert "cannot decrypt a sealed message" in str(await new.why(sealed.message_id))


@in_loop
async def test_script_that_misses_a_deploy_under_the_same_name_sends_only_the_rest(tmp_path: Path) -> None:
    got = []
    has_exited = asyncio.Event()
    is_stuck = asyncio.Event()

    async def handle(message: zmesh.AgentMessage) -> None:
        await has_exited.wait()
        if got:
            is_stuck.set()
            await asyncio.Event().wait()
        got.append(message.payload)

    async def run_script(invitation: str, *payloads: bytes) -> None:
        script = await site.start("script", "script", invitation)
        sender = await script.register_agent()
        for payload in payloads:
            await (await sender.send(7, payload, durable=True)).delivered(PATIENCE_S)
        await script.leave_network()

    async with site_in(tmp_path) as (site, server):
        for_script = server.invite()
        old = await site.start("old", "web", server.invite(ephemeral=True))
        await old.register_agent(7, handler=handle)
        await run_script(for_script, b"1", b"2")
        has_exited.set()
        await until(is_stuck.is_set, "the first message is handled")
        await old.leave_network()
        await until(lambda: not server.registry.is_alive("web"), "the old container has left")
        new = await site.start("new", "web", server.invite(ephemeral=True))
        await new.register_agent(7, handler=lambda message: got.append(message.payload))
        await run_script(for_script, b"3")
        await until(lambda: b"3" in got, "the last message is handled")
        assert got == [b"1", b"2", b"3"]


async def leave_event_on(server: zmesh.AgentNetwork, site: Site, policy: bytes) -> zmesh.AgentNetwork:
    """Let the machine "web" publish an event and leave. Returns the node whose queue group the event waits for."""
    if policy:
        await server.apply_policy(policy)
    billing = await site.start("billing", "billing", server.invite(roles=["billing"] if policy else []))
    async with billing.topic("orders", int).subscribe(queue="billing", durable=True):
        web = await site.start("web", "web", server.invite(roles=["web"] if policy else [], ephemeral=True))
        await until(lambda: node_of(web).record.has_durable_groups, "the publisher knows the group")
    for node in (web, server):
        await until(partial(has_no_member, node), "the subscriber has left")
    await web.topic("orders", int).publish(1, durable=True)
    await web.leave_network()
    await until(lambda: not sees(server, "web"), "the publisher has left")
    return billing


def has_no_member(node: zmesh.AgentNetwork) -> bool:
    return not node_of(node).group_directory.is_served(("orders", "billing"))


@pytest.mark.parametrize(("policy", "is_replaced"), [(SENDERS_POLICY, True), (b"", False)], ids=["policy", "open"])
@in_loop
async def test_durable_event_keeps_its_sender_whose_certificate_was_cancelled(
    tmp_path: Path, policy: bytes, is_replaced: bool
) -> None:
    async with site_in(tmp_path) as (site, server):
        billing = await leave_event_on(server, site, policy)
        if is_replaced:  # The successor has no role, so it may not publish.
            await site.start("next", "web", server.invite(ephemeral=True))
        else:
            await server.forget("web")
        await until(lambda: entries(tmp_path / "billing", AuditEvent.MEMBER_FORGOTTEN), "the release is in force")
        async with billing.topic("orders", int).subscribe(queue="billing", durable=True) as events:
            event = await events.receive(PATIENCE_S)
        assert (event.value, event.publisher) == (1, "web")


@in_loop
async def test_only_a_server_can_present_a_cancelled_certificate(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        billing = await leave_event_on(server, site, b"")
        await site.start("next", "other", server.invite(ephemeral=True))
        await server.forget("web")
        await until(lambda: entries(tmp_path / "billing", AuditEvent.MEMBER_FORGOTTEN), "the release is in force")
        await until(lambda: sees(billing, "other"), "the other machine is listed")
        locator = node_of(billing).durable.locator
        assert (locator.may_serve("server"), locator.may_serve("other")) == (True, False)
        with patch.object(type(locator), "may_serve", return_value=False):
            async with billing.topic("orders", int).subscribe(queue="billing", durable=True) as events:
                assert (await events.receive(PATIENCE_S)).publisher == "server"


@in_loop
async def test_durable_event_of_a_revoked_machine_is_refused_until_it_is_reinstated(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        billing = await leave_event_on(server, site, b"")
        await server.revoke("web")
        async with billing.topic("orders", int).subscribe(queue="billing", durable=True) as events:
            await until(lambda: node_of(billing).access.refused_total, "the event is refused")
            (letter,) = await billing.dead_letters()
            assert letter.from_node == "web"
            assert "web was revoked" in letter.error
            await server.reinstate("web")
            await billing.replay_dead_letters([letter.letter])
            assert (await events.receive(PATIENCE_S)).publisher == "web"
        await billing.leave_network()
        (entry,) = entries(tmp_path / "billing", AuditEvent.REQUEST_REFUSED)
        assert (entry.who, entry.target) == ("web", "publish orders")


@in_loop
async def test_signature_and_roles_of_an_ephemeral_machine_outlast_its_certificate(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        await server.apply_policy(OPEN_POLICY)
        web = node_of(await site.start("web", "web", server.invite(roles=["web"], ephemeral=True))).home.identity
        verifier = Verifier(web.mesh_id, web.authority_public)
        late = BroadcastSigner(web, verifier, lambda: web.period_ms[1] * 2)
        signed = web.certificate, b"event", late.sign(b"event")
        assert late.has_signed("web", *signed)
        assert not late.is_genuine("web", *signed)
        assert not late.has_signed("other", *signed)
        assert not late.has_signed("web", web.certificate, b"edited", signed[2])
        assert former_roles(verifier)("web", web.certificate) == ("web",)


@in_loop
async def test_restarted_machine_hands_over_the_durable_messages_in_its_journal(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        web = await site.start("web", "web", server.invite(ephemeral=True))
        await until(lambda: sees(web, "server"), "the machine sees the server")
        await server.leave_network()
        await until(lambda: not sees(web, "server"), "the server has left")
        await web.send(7, b"waiting", durable=True)
        await web.leave_network()
        server = await site.start("server", "server")
        await site.start("web", "web", bootstrap=server.info().addresses)
        await until(lambda: server.statistics().durable_outbox_bytes > 0, "the server has the message")


@in_loop
async def test_sealed_durable_message_can_be_opened_after_a_server_has_forwarded_it(tmp_path: Path) -> None:
    async with site_in(tmp_path) as (site, server):
        join = server.invite(machines=2, ephemeral=True)
        worker, web = [await site.start(name, name, join) for name in ("worker", "web")]
        got: list[zmesh.AgentMessage] = []
        await worker.register_agent(7, handler=got.append)
        await web.registry.wait_for_agent(7, PATIENCE_S)
        sender = await web.register_agent()
        await (await sender.send(7, b"secret", durable=True, sealed=True)).handled(PATIENCE_S)
        assert (got[0].payload, got[0].sender_node, server.statistics().durable_stored) == (b"secret", "web", 1)


@pytest.mark.parametrize("is_published", [False, True])
@in_loop
async def test_sealed_durable_message_to_an_ephemeral_receiver_warns_once(tmp_path: Path, caplog, is_published) -> None:
    async with site_in(tmp_path) as (site, server):
        web = await site.start("web", "web", server.invite(ephemeral=True))
        sender = await server.register_agent(1)
        for agent_id, node in (2, server), (3, web):
            agent = await node.register_agent(agent_id, handler=lambda _message: None)
            await agent.join_group(f"for.{agent_id}")
        await server.registry.wait_for_agent(3)

        async def warnings_after(to: int, **options: bool) -> int:
            await (sender.publish(f"for.{to}", b"", **options) if is_published else sender.send(to, b"", **options))
            return caplog.text.count("is sealed for the ephemeral node")

        assert await warnings_after(2, sealed=True, durable=True) == 0
        assert await warnings_after(3, sealed=True) == 0
        assert await warnings_after(3, durable=True) == 0
        for _ in range(2):
            assert await warnings_after(3, sealed=True, durable=True) == 1
