"""Merges and revivals with real directories, locks and threads."""

import asyncio
import json
import os
import shutil
import threading
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, node_of, until
from zmesh.base.model import now_ms
from zmesh.errors import KeystoreError
from zmesh.messaging.durable.siblings.summary import summarize_file
from zmesh.node.files.backup import back_up_machine
from zmesh.node.revival.machine_home import Revival
from zmesh.node.revival.real_machine import KeystoreMachine
from zmesh.node.revival.siblings import MAX_SCANNED_JOURNALS
from zmesh.security.crypto.keys import write_private
from zmesh.security.keystore import Keystore
from zmesh.security.node_identities import NameUse
from zmesh.tools.node_lifecycle import recover_machine_state

POLICY = """
[reporters]
nodes = ["reporter"]
may.do = "everything"

[planners]
nodes = ["planner"]
may.write = ["%s"]
"""


def directory(home, name):
    return Keystore(home, "default").node_store.path(name)


async def read(network, key="plan"):
    state = await network.state.get(key)
    return state and state.data


async def strand(home):
    """Leave a key only with the machine's second node, and return that node's name."""
    async with Mesh(home) as mesh:
        first = await mesh.node(None)
        second = await mesh.node(None)
        await first.leave_network()
        await second.state.put("plan", b"done")
        await second.send(9, b"order", durable=True)
        return second.node_id


@asynccontextmanager
async def revival_of(name, network):
    """Keep a stopped node running until its name is recalled. Yields the task that ends then."""
    revival = Revival(name, network.config.with_changes(node_id=name), has_journal=True)

    async def revive():
        while not await node_of(network).home.machine.revive(revival):
            pass

    running = asyncio.ensure_future(revive())
    try:
        await until(lambda: revival.has_met_peers, "the node runs")
        yield running
    finally:
        revival.must_stop = True
        await asyncio.wait_for(running, PATIENCE_S)


def merged_by(home, name):
    path = directory(home, name) / "merged.json"
    return json.loads(path.read_text())["merged_by"] if path.exists() else None


def failures(network):
    return [problem for problem in network.problems() if problem.kind == "journal_failed"]


@pytest.mark.parametrize("is_encrypted", [False, True])
@in_loop
async def test_next_program_has_the_data_of_the_one_that_ended_last(home, is_encrypted):
    name = await strand(home)
    if is_encrypted:
        Keystore(home, "default").encrypt()
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        assert await read(network) == b"done"
        receiver = await network.register_agent(9)
        assert (await asyncio.wait_for(anext(receiver), PATIENCE_S)).payload == b"order"
        assert [node.node_id for node in network.registry.nodes()] == [network.node_id]
        assert network.past_incidents() == []

    # The next start has nothing to recover.
    incarnation = (directory(home, name) / "incarnation").read_text()
    async with Mesh(home) as mesh:
        assert await read(await mesh.node(None)) == b"done"
    assert (directory(home, name) / "incarnation").read_text() == incarnation


@in_loop
async def test_program_gets_a_revived_name_while_the_reviving_loop_is_blocked(home):
    name = await strand(home)
    async with Mesh(home) as mesh, revival_of(name, await mesh.node(None)):
        keystore = Keystore(home, "default")
        assert [node.node_id for node in keystore.running()] == [mesh.nodes[0].node_id]
        claim = keystore.claim(None, client=False, now_ms=now_ms())  # This call blocks the loop.
        claim.release()
        assert claim.identity.node_id == name


@in_loop
async def test_borrowed_name_is_recalled_but_a_running_one_is_not(home):
    name = await strand(home)
    keystore = Keystore(home, "default")
    nodes = keystore.node_store
    with nodes.borrowed(name) as is_borrowed:
        assert (is_borrowed, nodes.use_of(name), nodes.is_recalled(name)) == (True, NameUse.BORROWED, False)
        claiming = asyncio.ensure_future(asyncio.to_thread(keystore.claim, name, client=False, now_ms=now_ms()))
        await until(lambda: nodes.is_recalled(name), "the name is recalled")
    claim = await claiming
    with nodes.borrowed(name, recalls=True) as is_borrowed:
        assert (is_borrowed, nodes.use_of(name)) == (False, NameUse.RUNNING)
    claim.release()


@in_loop
async def test_journal_is_summarized_while_its_name_is_borrowed(home, monkeypatch):
    name = await strand(home)
    uses = []

    def summarize(path):
        uses.append(nodes.use_of(name))
        return summarize_file(path)

    nodes = Keystore(home, "default").node_store
    async with Mesh(home) as mesh:
        node = node_of(await mesh.node(None))
        await node.reviver.close()
        monkeypatch.setattr("zmesh.node.revival.real_machine.summarize_file", summarize)
        assert node.home.machine.summarize_journal(name).has_messages
        assert node.home.machine.summarize_journal(node.record.node_id) is None
    assert uses == [NameUse.BORROWED]


@in_loop
async def test_backup_and_dead_letters_reach_the_files_of_a_revived_node(home, tmp_path_factory):
    name = await strand(home)
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        await read(network)
        node = node_of(network)
        async with revival_of(name, network) as running:
            assert Keystore(home, "default").node_store.borrowers() == {name: os.getpid()}
            target = tmp_path_factory.mktemp("backups") / "machine.backup"
            made = await asyncio.to_thread(back_up_machine, home, "default", target, PATIENCE_S)
            assert (name in made.nodes, made.running, running.done()) == (True, [network.node_id], False)
            results, unreached = await node.letters.ask("list", "", [], PATIENCE_S)
            assert ([result.detail for result in results], unreached) == (["", ""], [])
            await asyncio.wait_for(running, PATIENCE_S)


@pytest.mark.parametrize("file", ["identity.msgpack", "incarnation", "messages.sqlite"])
@in_loop
async def test_damaged_directory_is_reported_kept_and_tried_again(home, file):
    name = await strand(home)
    path = directory(home, name) / file
    intact = path.read_bytes()
    path.write_bytes(b"damaged" * 1000)
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        await read(network)
        receiver = await network.register_agent(9)
        await until(lambda: failures(network), "the damage is reported")
        (problem,) = failures(network)
        assert (problem.source, str(path) in problem.reason) == (name, True)
        assert path.read_bytes() == b"damaged" * 1000

        path.write_bytes(intact)
        assert (await asyncio.wait_for(anext(receiver), PATIENCE_S)).payload == b"order"
        await until(lambda: not failures(network), "the problem has ended")
        assert await read(network) == b"done"


@in_loop
async def test_damaged_state_file_is_reported_and_kept(home):
    name = await strand(home)
    (directory(home, name) / "state.sqlite").write_bytes(b"damaged" * 1000)
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        await read(network)
        await until(lambda: any(name in each.reason for each in network.past_incidents()), "it is reported")
    assert b"damaged" * 1000 in [path.read_bytes() for path in directory(home, name).glob("state.sqlite*")]


@pytest.mark.parametrize("content", [b"", b"\xff{", b'{"incarnation": 1, "merged_by": "desk"}'])
@in_loop
async def test_damaged_or_outdated_mark_is_not_believed(home, content):
    name = await strand(home)
    (directory(home, name) / "merged.json").write_bytes(content.replace(b"desk", name.partition("/")[0].encode()))
    async with Mesh(home) as mesh:
        assert await read(await mesh.node(None)) == b"done"


def copy_directory(home, source, name):
    """Give a new name the files of the stopped node ``source``, and record that ``source`` has its state."""
    claim = Keystore(home, "default").claim(name, client=False, now_ms=now_ms())
    claim.release()
    for path in directory(home, source).glob("*.sqlite"):
        shutil.copy(path, directory(home, name))
    mark = {"incarnation": claim.incarnation, "merged_by": source}
    write_private(directory(home, name) / "merged.json", json.dumps(mark).encode())


@pytest.mark.parametrize("jobs", [3, 30])
@in_loop
async def test_start_beside_spent_directories_revives_none_and_waits_for_few_journals(home, monkeypatch, jobs):
    async with Mesh(home) as mesh:
        network = await mesh.node("indexer")
        await network.state.put("plan", b"done")
        await network.dead_letters()  # This creates the journal.
    for number in range(jobs):
        copy_directory(home, "indexer", f"job-{number}")
    async with Mesh(home) as mesh:
        billing = await mesh.node("shop")
        await billing.topic("orders", str).subscribe(queue="billing", durable=True)
    incarnations = {path: path.read_text() for path in home.glob("*/nodes/job-*/incarnation")}

    # The journal with the group comes last. With many journals, the disk is so slow that the start cannot wait for all.
    summarize = KeystoreMachine.summarize_journal
    has_joined = threading.Event()
    summarized = []

    def summarize_slowly(machine, name, **options):
        if jobs > MAX_SCANNED_JOURNALS:
            has_joined.wait(PATIENCE_S / jobs)
        summarized.append(name)
        return summarize(machine, name, **options)

    monkeypatch.setattr(KeystoreMachine, "summarize_journal", summarize_slowly)
    async with Mesh(home) as mesh:
        network = await mesh.node("indexer")
        assert await read(network) == b"done"
        assert len(summarized) <= MAX_SCANNED_JOURNALS
        has_joined.set()
        await network.topic("orders", str).publish("tea", durable=True)
        orders = await network.topic("orders", str).subscribe(queue="billing", durable=True)
        assert (await orders.receive(PATIENCE_S)).value == "tea"
    assert len(incarnations) == jobs
    assert {path: path.read_text() for path in incarnations} == incarnations


@pytest.mark.parametrize(("directories", "is_cached"), [(10, False), (1000, True)])
@in_loop
async def test_running_nodes_are_listed_again_after_an_announcement(home, monkeypatch, directories, is_cached):
    async with Mesh(home) as mesh:
        node = node_of(await mesh.node("planner"))
        for number in range(directories):
            directory(home, f"job-{number}").mkdir()
        claim = Keystore(home, "default").claim("reporter", client=False, now_ms=now_ms())
        with monkeypatch.context() as patch:
            patch.setattr("zmesh.security.node_identities.time", SimpleNamespace(monotonic=lambda: 1.0))
            node.home.local_nodes()
            claim.announce([])
            counts = [len(node.home.local_nodes())]
            node.own_record.write_address_file()
            counts.append(len(node.home.local_nodes()))
        claim.release()
    assert counts == [1 if is_cached else 2, 2]


@in_loop
async def test_zmesh_node_merges_although_it_uses_no_state_and_has_no_peer(home):
    name = await strand(home)
    async with Mesh(home) as mesh:
        network = await mesh.node(None)
        assert merged_by(home, name) is None
        await recover_machine_state(network)
        assert merged_by(home, name) == network.node_id


@in_loop
async def test_names_without_a_prefix_share_their_state_within_a_home(home):
    async with Mesh(home) as mesh:
        await (await mesh.node("planner")).state.put("plan", b"done")
    async with Mesh(home) as mesh:
        assert await read(await mesh.node("reporter")) == b"done"


@pytest.mark.parametrize(("writable", "expected"), [("plan", [b"done", None]), (">", [b"done", b"done"])])
@in_loop
async def test_other_name_passes_on_only_the_writes_that_the_policy_allows(home, writable, expected):
    async with Mesh(home) as mesh:
        planner = await mesh.node("planner")
        for key in ("plan", "budget"):
            await planner.state.put(key, b"done")
    async with Mesh(home) as mesh:
        await (await mesh.node("reporter")).apply_policy(POLICY % writable)
    async with Mesh(home) as mesh:
        reporter = await mesh.node("reporter")
        assert [await read(reporter, key) for key in ("plan", "budget")] == expected


@in_loop
async def test_state_of_a_revoked_node_is_not_merged(home, tmp_path_factory):
    other_home = tmp_path_factory.mktemp("lamp") / "home"
    async with Mesh(home) as first, Mesh(other_home) as second:
        desk = await first.node("desk")
        shed = await second.node("shed", join=desk.invite())
        await (await second.node("lamp", join=desk.invite())).leave_network()
        await desk.revoke("lamp")
        await until(lambda: Keystore(other_home, "default").is_revoked("lamp"), "the home knows the revocation")
        await shed.leave_network()
        await desk.state.put("plan", b"done")
    shutil.copy(directory(home, "desk") / "state.sqlite", directory(other_home, "lamp"))
    async with Mesh(other_home) as mesh:
        shed = await mesh.node("shed")
        assert (await read(shed), failures(shed)) == (None, [])


@pytest.mark.parametrize("clients", [1, 2])
@in_loop
async def test_clients_without_a_local_node_read_the_state_of_their_machine(home, tmp_path_factory, clients):
    other_home = tmp_path_factory.mktemp("lamp")
    async with Mesh(home) as first, Mesh(other_home) as second:
        desk = await first.node("desk")
        await desk.state.put("plan", b"open")
        lamp = await second.node("lamp", join=desk.invite())
        assert await read(lamp) == b"open"
        await desk.leave_network()
        await lamp.state.put("plan", b"done")

    async with Mesh(home) as first, Mesh(other_home) as second:
        desk = await first.node("desk")
        readers = [second.network(None, client=True) for _ in range(clients)]
        for reader in readers:
            await reader.join_network(desk.info().addresses)
        assert await asyncio.gather(*map(read, readers)) == [b"done"] * clients
        await until(lambda: merged_by(other_home, "lamp"), "the next client need not merge")

    # A client has no file, so its mark does not spare a node the merge.
    async with Mesh(other_home) as mesh:
        assert await read(await mesh.node("lamp/reader")) == b"done"


@pytest.mark.parametrize("fault", ["damaged", "of an earlier process", "not writable"])
@in_loop
async def test_siblings_use_an_inbox_index_only_while_it_is_current(home, monkeypatch, fault):
    async def deliver_to(agent_id):
        agent = await second.register_agent(agent_id, handler=lambda message: None)
        await (await agent.send(agent_id, b"order", durable=True)).handled()

    def write_slowly(path, data):
        time.sleep(0.5)
        write_private(path, data)

    def fail(path, data):
        raise KeystoreError("the disk is full")

    async with Mesh(home) as mesh:
        machine = node_of(await mesh.node(None)).home.machine
        second = await mesh.node(None)
        name = second.node_id
        path = directory(home, name) / "inbox.json"
        await deliver_to(9)
        assert machine.inbox_index_of(name) == {9: None}
        earlier = path.read_bytes()

        await second.leave_network()
        monkeypatch.setattr("zmesh.node.revival.real_machine.write_private", write_slowly)
        second = mesh.network(None)
        await second.join_network()
        (sequence,) = machine.inbox_index_of(name)[9]
        assert sequence.last > 0

        if fault == "not writable":
            monkeypatch.setattr("zmesh.node.revival.real_machine.write_private", fail)
            await deliver_to(10)
        else:
            path.write_bytes(b"\xff{" if fault == "damaged" else earlier)
        assert machine.inbox_index_of(name) is None
