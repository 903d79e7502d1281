"""Both ends of every pattern, each over a slow link of its own: ``python -m tests.patterns.slow_link near|far``.

The near end listens on the address 1 of each link, and prints "ready". The far end has the address 2. Either end
prints the name of a case when its large message has arrived. All patterns have their default heartbeats and timeouts,
and a single attempt.
"""

from __future__ import annotations

import os
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import zmq

from zmesh import patterns

RATE = "2mbit"
LARGE = bytes(1_000_000)  # 4 s on the link: longer than the default timeouts and ``silence_s``
PATIENCE_S = 120.0
SHORT_SILENCE = patterns.Pulse()  # Majordomo's default of 10 s would outlast the message


@dataclass
class Link:
    name: str
    subnet: str

    def at(self, port: int = 5550) -> str:
        return f"tcp://{self.subnet}.1:{port}"

    def arrived(self, frame: bytes | None) -> None:
        os.write(1, f"{self.name}{'' if frame == LARGE else ' FAILED'}\n".encode())

    def run(self, function: Callable[..., object], *arguments: object) -> None:
        def run() -> None:
            try:
                function(*arguments)
            except Exception:  # noqa: BLE001  # the test shows it
                traceback.print_exc()
                self.arrived(None)

        threading.Thread(target=run, daemon=True).start()


def echo(frames: list[bytes], *token: int) -> list[bytes]:
    return frames


def slow_echo(frames: list[bytes]) -> list[bytes]:
    """Sends no heartbeats for longer than ``silence_s``, although it sent some while the request was in transit."""
    time.sleep(4.5)
    return frames


def queue_with_near_worker(link: Link) -> None:
    link.run(patterns.ParanoidPirateQueue(link.at(), link.at(5551)).run)
    link.run(patterns.ParanoidPirateWorker(link.at(5551)).serve, echo)


def broker_with_near_worker(link: Link) -> None:
    link.run(patterns.MajordomoBroker(link.at()).run)
    link.run(patterns.MajordomoWorker(link.at(), "echo").serve, echo)


def broker_with_near_client(link: Link) -> None:
    link.run(patterns.MajordomoBroker(link.at(), pulse=SHORT_SILENCE, limits=patterns.Limits(work_s=3.0, tries=1)).run)
    client = patterns.MajordomoClient(link.at(), timeout_s=PATIENCE_S, tries=1)
    link.run(lambda: link.arrived(client.request("echo", LARGE)[0]))


def pipeline(link: Link) -> None:
    tasks = patterns.Pipeline(link.at(), tries=1)
    link.run(lambda: [link.arrived(answer[0]) for _, answer in tasks.results([LARGE])])


def broker_with_titanic_client(link: Link) -> None:
    link.run(patterns.MajordomoBroker(link.at(), pulse=SHORT_SILENCE, limits=patterns.Limits(tries=1)).run)
    link.run(patterns.MajordomoWorker(link.at(), "check").serve, lambda frames: link.arrived(frames[0]) or b"")
    link.run(patterns.TitanicClient(link.at(), timeout_s=PATIENCE_S, tries=1).submit, "check", LARGE)


def titanic_server(link: Link) -> None:
    patterns.TitanicServer(link.at(), Path(tempfile.mkdtemp(), "requests.db"), pulse=SHORT_SILENCE).run()


def binary_star_server(link: Link) -> None:
    server = patterns.BinaryStarServer(link.at(), link.at(5551), link.at(5552), is_primary=True)
    other = patterns.BinaryStarServer(link.at(5553), link.at(5552), link.at(5551), is_primary=False)
    link.run(server.serve, echo)
    link.run(other.serve, echo)
    while not server.is_active:
        time.sleep(0.01)


def binary_star_client(link: Link) -> None:
    link.arrived(patterns.BinaryStarClient([link.at(), link.at(5553)], timeout_s=2.5, tries=1).request(LARGE)[0])


def publisher(link: Link) -> None:
    numbered = patterns.NumberedPublisher(link.at(), keeps_last=True)
    numbered.publish(b"map", LARGE)
    link.run(numbered.run)


def clone_server_with_a_value(link: Link) -> None:
    link.run(patterns.CloneServer(link.at()).run)
    with patterns.CloneClient(link.at()) as client:
        client.set(b"map", LARGE)


def clone_writer(link: Link) -> None:
    client = patterns.CloneClient(link.at(), timeout_s=3.0)
    client.items()
    client.set(b"map", LARGE)
    link.arrived(client.get(b"map"))


def freelance_server(link: Link) -> None:
    link.run(patterns.FreelanceServer(link.at()).serve, echo)


def queue_with_near_client(link: Link) -> None:
    link.run(patterns.ParanoidPirateQueue(link.at(5551), link.at(), limits=patterns.Limits(tries=1)).run)
    client = patterns.LazyPirateClient(link.at(5551), timeout_s=PATIENCE_S, tries=1)
    link.run(lambda: link.arrived(client.request(LARGE)[0]))


def stonehouse(link: Link) -> None:
    certificate = patterns.Certificate.generate()
    Path(tempfile.gettempdir(), "server key").write_bytes(certificate.public)
    link.run(patterns.FreelanceServer(link.at(), options=certificate.stonehouse_options()).serve, echo)


def stonehouse_client(link: Link) -> None:
    options = patterns.Certificate.generate().client_options(Path(tempfile.gettempdir(), "server key").read_bytes())
    ask(partial(patterns.FreelanceClient, options=options), (), link)


def last_value_cache(link: Link) -> None:
    with zmq.Context() as context, context.socket(zmq.XPUB) as source:
        source.bind(link.at(5551))
        link.run(patterns.LastValueCache(link.at(5551), link.at()).run)
        source.recv()
        source.send_multipart([b"map", LARGE])


def echoing_hub(link: Link) -> None:
    def serve(hub: patterns.Hub) -> None:
        assert hub.receive() == patterns.PeerJoined("rover")
        hub.send("rover", *hub.receive().body)
        hub.receive()

    link.run(serve, patterns.Hub(link.at()))


def hub_peer(link: Link) -> None:
    with patterns.HubPeer(link.at(), "rover") as peer:
        peer.send(LARGE)
        link.arrived(peer.receive()[0])


def ask(make: Callable[..., patterns.LazyPirateClient], arguments: tuple[str, ...], link: Link) -> None:
    link.arrived(make(link.at(), tries=1).request(*arguments, LARGE)[0])


# By pattern: what the near end starts, and what the far end runs.
CASES: dict[str, tuple[Callable[[Link], object], Callable[[Link], object]]] = {
    "lazy_pirate": (queue_with_near_worker, partial(ask, patterns.LazyPirateClient, ())),
    "shared_client": (queue_with_near_worker, partial(ask, patterns.SharedClient, ())),
    "freelance": (freelance_server, partial(ask, patterns.FreelanceClient, ())),
    "binary_star": (binary_star_server, binary_star_client),
    "majordomo: client": (broker_with_near_worker, partial(ask, patterns.MajordomoClient, ("echo",))),
    "majordomo: worker": (
        broker_with_near_client,
        lambda link: patterns.MajordomoWorker(link.at(), "echo", pulse=SHORT_SILENCE).serve(echo),
    ),
    "pipeline": (pipeline, lambda link: patterns.ParanoidPirateWorker(link.at()).serve(slow_echo)),
    "paranoid_pirate": (queue_with_near_client, lambda link: patterns.ParanoidPirateWorker(link.at()).serve(echo)),
    "hub": (echoing_hub, hub_peer),
    "ironhouse": (stonehouse, stonehouse_client),
    "last_value": (last_value_cache, lambda link: link.arrived(patterns.NumberedSubscriber(link.at()).receive().value)),
    "titanic": (broker_with_titanic_client, titanic_server),
    "gap_detection": (publisher, lambda link: link.arrived(patterns.NumberedSubscriber(link.at()).receive().value)),
    "clone: snapshot": (
        clone_server_with_a_value,
        lambda link: link.arrived(patterns.CloneClient(link.at(), timeout_s=3.0).get(b"map")),
    ),
    "clone: change": (lambda link: link.run(patterns.CloneServer(link.at()).run), clone_writer),
    "transfer": (
        lambda link: link.run(patterns.TransferServer(link.at()).serve, lambda _, number: None if number else LARGE),
        lambda link: link.arrived(b"".join(patterns.TransferClient(link.at(), tries=1).fetch(b"file"))),
    ),
}
LINKS = [Link(name, f"10.96.{number}") for number, name in enumerate(CASES)]


def main(end: str) -> None:
    for link in LINKS:
        near, far = CASES[link.name]
        if end == "near":
            near(link)
        else:
            link.run(far, link)
    os.write(1, b"ready\n")
    time.sleep(PATIENCE_S)
    os._exit(1)


if __name__ == "__main__":
    main(sys.argv[1])
