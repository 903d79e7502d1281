"""A reader whose code blocks, and which needs more than 5 s for one frame or batch, still gets every event."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import zmesh
from tests.client.conftest import Worker
from tests.support.real_meshes import PATIENCE_S, config

# The preset of other tests would wait much longer than 5 s.
SETTINGS = {"preset": "lan", "window_bytes": 64 * 1024}
ROWS = 600
SLOW_ROWS = 48
SLOW_S = 0.25


def as_handler(node, save, subscribed):
    @zmesh.subscriber("rows")
    async def handle(row: str) -> None:
        save(row)

    node.serve(handle)
    subscribed.set()


async def read_all(api, save, subscribed):
    async with api.topic("rows", str).subscribe() as events:
        subscribed.set()
        while save((await events.receive(PATIENCE_S)).value) < ROWS - 1:
            pass


def as_loop(node, save, subscribed):
    node.do(read_all(node.network, save, subscribed))


def as_async_client(node, save, subscribed):
    async def read():
        async with zmesh.AsyncClient(config(node.home, None)) as client:
            await read_all(client, save, subscribed)

    asyncio.run(read())


def as_blocking_client(node, save, subscribed):
    with zmesh.connect(config(node.home, None)) as client, client.topic("rows", str).subscribe() as events:
        subscribed.set()
        while save(events.receive(PATIENCE_S).value) < ROWS - 1:
            pass


def import_rows(directory, read):
    """Return how many rows were saved, and how often the publisher stopped waiting."""
    saved = []
    subscribed = threading.Event()

    def save(row):
        if len(saved) < SLOW_ROWS:
            time.sleep(SLOW_S)
        saved.append(int(row))
        return saved[-1]

    async def publish(network):
        for number in range(ROWS):
            await network.topic("rows", str).publish(f"{number:1000}")

    with contextlib.ExitStack() as stack:
        reader = Worker(directory / read.__name__, "reader", accepts_clients=True, **SETTINGS)
        stack.callback(reader.close)
        reader.serve()
        writer = Worker(reader.home, "writer", accepts_clients=False, **SETTINGS)
        stack.callback(writer.close)
        writer.do(writer.network.join_network(reader.network.info().addresses))
        reader.do(reader.network.registry.wait_for_nodes(2, PATIENCE_S))
        reading = stack.enter_context(ThreadPoolExecutor()).submit(read, reader, save, subscribed)
        assert subscribed.wait(PATIENCE_S), reading.exception()
        writer.do(publish(writer.network))
        reading.result()
        writer.until(lambda: ROWS - 1 in saved, "the last row is saved")
        return len(saved), writer.network.statistics().lost_lagging_subscriber


def test_a_publisher_waits_for_every_kind_of_blocking_reader(tmp_path):
    readers = [as_handler, as_loop, as_async_client, as_blocking_client]
    with ThreadPoolExecutor(len(readers)) as threads:
        outcomes = list(threads.map(partial(import_rows, tmp_path), readers))
    assert outcomes == [(ROWS, 0)] * len(readers)
