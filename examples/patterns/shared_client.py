"""Ten threads send requests over one connection.

python examples/patterns/shared_client.py
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

from zmesh.patterns import ParanoidPirateQueue, ParanoidPirateWorker, SharedClient


def main() -> None:
    """Print the reply to each thread's request."""
    with (
        ParanoidPirateQueue("tcp://127.0.0.1:*", "tcp://127.0.0.1:*") as queue,
        ParanoidPirateWorker(queue.endpoint("workers")) as worker,
        SharedClient(queue.endpoint("clients")) as client,
    ):
        services = [
            threading.Thread(target=queue.run),
            threading.Thread(target=worker.serve, args=(lambda frames: frames[0].upper(),)),
        ]
        for service in services:
            service.start()
        with ThreadPoolExecutor(10) as threads:
            for (answer,) in threads.map(client.request, [b"thread %d" % number for number in range(10)]):
                print(answer.decode())
        worker.stop()
        queue.stop()
        for service in services:
            service.join()


if __name__ == "__main__":
    main()
