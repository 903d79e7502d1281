"""Replacing the only worker loses, repeats and reorders no event, and a node delivers its former workers' messages."""

from __future__ import annotations

import itertools
import json
import signal
import threading
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import PATIENCE_S, config_of, run_via_node, soon, start_node
from tests.tools.workers.applications import call, events, notes, supervisor, write_app
from zmesh.security.keystore import Keystore

SUBSCRIBERS = """
def handle(kind, number):
    time.sleep(0.06)
    note(f"{kind} {number} {VERSION}")

@zmesh.subscriber("plain")
def plain(number: int) -> None:
    handle("plain", number)

@zmesh.subscriber("queued", queue="workers")
def queued(number: int) -> None:
    handle("queued", number)

@zmesh.subscriber("stored", queue="workers", durable=True)
def stored(number: int) -> None:
    handle("stored", number)

@zmesh.subscriber("copied")
def copied(number: int) -> None:
    handle("copied", number)
"""
IS_DURABLE = {"plain": False, "queued": False, "stored": True, "copied": True}

GROWING = """
kept = []

@zmesh.subscriber("plain")
def plain(number: int) -> None:
    kept.append(b"x" * (250 * 2**20 if number == 3 else 1))
    note(f"plain {number} {os.getpid()}")
"""

SHOP = """
@zmesh.function
async def order(context: zmesh.Context, number: int) -> str:
    await context.network.topic("orders", int).publish(number, durable=True)
    return context.network.node_id
"""

BILLING = f"""{SHOP}
@zmesh.subscriber("orders", queue="billing", durable=True)
async def bill(number: int) -> None:
    note(number)
    assert number > 0
    await until("never")
"""


def handled(home: Path, kind: str) -> list[int]:
    return [int(line.split()[1]) for line in notes(home) if line.startswith(kind)]


@pytest.mark.parametrize("reloads", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_replacing_the_only_worker_handles_each_event_once_and_in_order(tmp_path: Path, reloads: bool) -> None:
    published = []
    is_over = threading.Event()

    def publish(mesh: zmesh.BlockingClient) -> None:
        for number in itertools.count():
            for kind, is_durable in IS_DURABLE.items():
                mesh.topic(kind, int).publish(number, durable=is_durable)
            published.append(number)
            # The first events are a backlog, which the old worker does not finish.
            if number > 40 and is_over.wait(0.08):
                return

    write_app(tmp_path, SUBSCRIBERS)
    with supervisor(tmp_path, 1, *["--reload"] * reloads) as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            publisher = threading.Thread(target=publish, args=(mesh,))
            publisher.start()
            try:
                soon(lambda: notes(tmp_path), "no event is handled")
                write_app(tmp_path, SUBSCRIBERS, version=2)
                if not reloads:
                    node.signal(signal.SIGHUP)
                    node.event("workers_restarted")
                soon(lambda: any(line.endswith(" 2") for line in notes(tmp_path) if "plain" in line), "the code is old")
            finally:
                is_over.set()
                publisher.join()
        soon(lambda: all(published[-1] in handled(tmp_path, kind) for kind in IS_DURABLE), "events are missing")
        assert len(events(node, "worker_started")) == (2 if reloads else 3)
    for kind in IS_DURABLE:
        # A reload interrupts the event in progress, and a durable one is then handled again.
        numbers = handled(tmp_path, kind)
        assert [number for number, _ in itertools.groupby(numbers)] == published, kind
        assert len(numbers) <= len(published) + reloads, kind


@pytest.mark.slow
@pytest.mark.parametrize("has_journal", [False, True])
def test_worker_that_exceeds_its_memory_limit_hands_its_events_over(tmp_path: Path, has_journal: bool) -> None:
    write_app(tmp_path, GROWING + BILLING * has_journal)
    with supervisor(tmp_path, 1, "--worker-memory-limit", "250MiB") as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            numbers = itertools.count()

            def has_new_worker() -> bool:
                mesh.topic("plain", int).publish(next(numbers))
                return len({line.split()[2] for line in notes(tmp_path)}) > 1

            soon(has_new_worker, "the worker is not replaced")
        published = list(range(next(numbers)))
        soon(lambda: published[-1] in handled(tmp_path, "plain"), "events are missing")
    assert handled(tmp_path, "plain") == published


def revived_nodes(home: Path) -> list[str]:
    config = config_of(home)
    return list(Keystore(config.home, config.mesh_name).node_store.borrowers())


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("--agent", "app", "--workers", "1"), ()])
def test_node_delivers_what_a_former_worker_has_published(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    def waiting() -> int:
        ended = run_via_node("dead-letters", "list", "--json", "--waiting", "--node", "desk/worker-2", home=tmp_path)
        assert ended.returncode == 0, ended.stderr
        return sum(json.loads(line).get("messages", 0) for line in ended.stdout.splitlines())

    write_app(tmp_path, SHOP)
    with supervisor(tmp_path, 2) as node, zmesh.connect(config_of(tmp_path)) as mesh:
        node.event("banner")
        mesh.topic("orders", int).subscribe(queue="billing", durable=True).close()
        publishers = [mesh.remote("order", timeout_s=PATIENCE_S)(number) for number in range(12)]
    of_former = [number for number, name in enumerate(publishers) if name == "desk/worker-2"]
    assert of_former
    with start_node(tmp_path, "--name", "desk", *arguments) as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            assert waiting() == len(of_former)
            with mesh.topic("orders", int).subscribe(queue="billing", durable=True) as orders:
                received = []
                while not set(of_former) <= set(received):
                    received.append(orders.receive(PATIENCE_S).value)
            assert [number for number in received if number in of_former] == of_former
            assert "desk/worker-2" not in [each.node_id for each in mesh.registry.nodes()]
            soon(lambda: not revived_nodes(tmp_path), "the former worker keeps running")


@pytest.mark.slow
def test_received_events_and_dead_letters_of_a_former_worker_reach_the_queue_group(tmp_path: Path) -> None:
    write_app(tmp_path, BILLING)
    with start_node(tmp_path, "--name", "desk") as node:
        node.event("banner")
        # This process stands for a worker that a crash has ended, and whose events' publisher has gone too.
        with start_node(tmp_path, "--name", "desk/worker-2", "--agent", "app", "--durable-attempts", "1") as former:
            former.event("banner")
            with start_node(tmp_path, "--name", "desk/shop", "--agent", "app:order") as shop:
                shop.event("banner")
                for number in (-1, 1, 2):
                    call(tmp_path, "order", f"number={number}")
                soon(lambda: notes(tmp_path) == ["-1", "1"], "the worker has not begun its events")
            former.signal(signal.SIGKILL)
    with start_node(tmp_path, "--name", "desk") as node, zmesh.connect(config_of(tmp_path)) as mesh:
        node.event("banner")
        soon(lambda: b"former worker desk/worker-2" in run_via_node("doctor", home=tmp_path).stdout, "not reported")
        with mesh.topic("orders", int).subscribe(queue="billing", durable=True) as orders:
            assert sorted(orders.receive(PATIENCE_S).value for _ in range(2)) == [1, 2]
        soon(lambda: not revived_nodes(tmp_path), "the former worker keeps running")
        with mesh.topic("orders", int).subscribe(queue="billing", durable=True) as orders:
            ended = run_via_node("dead-letters", "replay", "--all", "--node", "desk/worker-2", home=tmp_path)
            assert ended.returncode == 0, ended.stderr
            assert orders.receive(PATIENCE_S).value == -1
