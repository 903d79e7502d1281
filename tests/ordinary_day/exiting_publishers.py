"""The programs of ``test_publishers.py``: a publisher that exits after a burst, and the subscribers of all publishers.

Each publisher has a link of its own, on which it has the address 1. Its subscribers are bare SUB sockets.
"""

import asyncio
import json
import logging
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import zmq

from tests.ordinary_day.harness import Noticeboard
from zmesh import patterns

RATE = "10mbit"
SUBSCRIBERS = 2
COUNT = 10
PICTURE = bytes(400_000)
TOPIC = b"camera"
UNLIMITED = {zmq.LINGER: -1}
TIMEOUT_S = 120


def publish_bare(endpoint, burst):
    with zmq.Context() as context, context.socket(zmq.PUB) as socket:
        socket.bind(endpoint)
        burst(lambda *frames: socket.send_multipart(frames))


def publish_blocking(kind, options, endpoint, burst):
    with kind(endpoint, options=options) as publisher:
        burst(publisher.publish)


def publish_async(options, endpoint, burst):
    async def main():
        async with patterns.AsyncPlainPublisher(endpoint, options=options) as publisher:
            burst(publisher.publish)

    asyncio.run(main())


def publish_on_shared_context(endpoint, burst):
    """The program exits without terminating its context, while ZeroMQ still lingers."""
    with patterns.PlainPublisher(endpoint, context=zmq.Context.instance()) as publisher:
        burst(publisher.publish)


PUBLISHERS = {
    "bare": publish_bare,
    "plain": partial(publish_blocking, patterns.PlainPublisher, None),
    "plain on a shared context": publish_on_shared_context,
    "asyncio": partial(publish_async, None),
    "plain with LINGER": partial(publish_blocking, patterns.PlainPublisher, UNLIMITED),
    "asyncio with LINGER": partial(publish_async, UNLIMITED),
    "numbered with LINGER": partial(publish_blocking, patterns.NumberedPublisher, UNLIMITED),
    "snail with LINGER": partial(publish_blocking, patterns.SnailPublisher, UNLIMITED),
}
SUBNETS = {name: f"10.95.{number}" for number, name in enumerate(PUBLISHERS)}


def endpoint_of(name):
    return f"tcp://{SUBNETS[name]}.1:5556"


def publish_burst(board, name, publish):
    while not all(board.get(f"{name} {number} is ready") for number in range(SUBSCRIBERS)):
        publish(TOPIC, b"probe")
        time.sleep(0.05)
    for _ in range(COUNT):
        publish(TOPIC, PICTURE)


def count_pictures(board, name, number):
    """Return how many pictures arrive before the connection ends."""
    with zmq.Context.instance().socket(zmq.SUB) as socket:
        socket.subscribe(TOPIC)
        socket.connect(endpoint_of(name))
        socket.recv_multipart()
        with socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            board.post(f"{name} {number} is ready")
            monitor.recv_multipart()
            socket.disable_monitor()
        count = 0
        while socket.poll(0):
            count += socket.recv_multipart()[-1] == PICTURE
        return count


def subscribe_to_all(board):
    with ThreadPoolExecutor(SUBSCRIBERS * len(PUBLISHERS)) as threads:
        counts = {
            name: [threads.submit(count_pictures, board, name, number) for number in range(SUBSCRIBERS)]
            for name in PUBLISHERS
        }
    print(json.dumps({name: [future.result() for future in futures] for name, futures in counts.items()}))


if __name__ == "__main__":
    folder, role = sys.argv[1:]
    signal.alarm(TIMEOUT_S)  # The process ends even if the test is killed.
    logging.basicConfig(stream=sys.stdout)
    if role == "subscribers":
        subscribe_to_all(Noticeboard(Path(folder)))
    else:
        PUBLISHERS[role](endpoint_of(role), partial(publish_burst, Noticeboard(Path(folder)), role))
