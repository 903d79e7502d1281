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


def keep_a_server_running() -> None:
    """Restart the server whenever it exits, as a process supervisor would, until the program ends."""
    while threading.main_thread().is_alive():
        with subprocess.Popen([sys.executable, "-c", SERVER]) as server:
            while server.poll() is None and threading.main_thread().is_alive():
                threading.main_thread().join(0.05)
            server.kill()


if __name__ == "__main__":
    threading.Thread(target=keep_a_server_running).start()
    with contextlib.suppress(KeyboardInterrupt), LazyPirateClient(ENDPOINT, timeout_s=1.0, tries=10) as client:
        for word in ["a", "request", "that", "is", "sent", "again", "does", "no", "harm"]:
            print(client.request(word.encode())[0].decode(), flush=True)
