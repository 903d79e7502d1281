"""A client gets all its answers from a server that dies after every third request.

python examples/patterns/lazy_pirate.py
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading

from zmesh.patterns import LazyPirateClient

ENDPOINT = "tcp://127.0.0.1:5555"
SERVER = f"""
import signal, zmq
signal.signal(signal.SIGINT, signal.SIG_DFL)  # Exit on Ctrl-C without a traceback.
socket = zmq.Context().socket(zmq.REP)
socket.bind({ENDPOINT!r})
for _ in range(3):
    socket.send(socket.recv().upper())
"""


def keep_a_server_running(lives: int) -> None:
    """Restart the server whenever it exits, as a process supervisor would."""
    for _ in range(lives):
        subprocess.run([sys.executable, "-c", SERVER], check=False)


if __name__ == "__main__":
    threading.Thread(target=keep_a_server_running, args=(3,), daemon=True).start()
    with contextlib.suppress(KeyboardInterrupt), LazyPirateClient(ENDPOINT, timeout_s=1.0, tries=10) as client:
        for word in ["a", "request", "that", "is", "sent", "again", "does", "no", "harm", "here"][:9]:
            (answer,) = client.request(word.encode())
            print(answer.decode(), flush=True)
