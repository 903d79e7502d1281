"""A publisher waits until three subscribers have connected, so that none of them misses the first message.

python examples/patterns/peers.py
"""

from __future__ import annotations

import threading

import zmq

from zmesh.patterns import Subscriptions


def subscribe(context: zmq.Context[zmq.Socket[bytes]], endpoint: str) -> None:
    """Print the first message."""
    with context.socket(zmq.SUB) as subscriber:
        subscriber.subscribe(b"price")
        subscriber.connect(endpoint)
        print(subscriber.recv_multipart(), flush=True)


if __name__ == "__main__":
    with zmq.Context() as context, context.socket(zmq.XPUB) as publisher:
        subscriptions = Subscriptions(publisher)
        port = publisher.bind_to_random_port("tcp://127.0.0.1")
        threads = [threading.Thread(target=subscribe, args=(context, f"tcp://127.0.0.1:{port}")) for _ in range(3)]
        for thread in threads:
            thread.start()
        subscriptions.wait(b"price", count=3)
        publisher.send_multipart([b"price", b"12"])
        for thread in threads:
            thread.join()
