"""No machine raises an error, whatever frames it receives, and in whatever order."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import zmq

from zmesh.patterns import Limits
from zmesh.patterns.binary_star import CLIENTS as STAR_CLIENTS
from zmesh.patterns.binary_star import OWN_STATUS, PEER_STATUS, BinaryStarMachine
from zmesh.patterns.black_box import FEED as BLACK_BOX_FEED
from zmesh.patterns.black_box import BlackBoxMachine
from zmesh.patterns.clone.client_machine import CloneClientMachine
from zmesh.patterns.clone.messages import CHANGES, SNAPSHOTS, UPDATES
from zmesh.patterns.clone.server_machine import ClonePairMachine, CloneServerMachine
from zmesh.patterns.espresso import PUBLISHERS, EspressoMachine
from zmesh.patterns.espresso import SUBSCRIBERS as ESPRESSO_SUBSCRIBERS
from zmesh.patterns.freelance import CLIENTS as FREELANCE_CLIENTS
from zmesh.patterns.freelance import PING, PONG, FreelanceClientMachine, FreelanceServerMachine
from zmesh.patterns.gap_detection.messages import PUBLISHER, SUBSCRIBERS
from zmesh.patterns.gap_detection.publisher_machine import NumberedPublisherMachine
from zmesh.patterns.gap_detection.subscriber_machine import NewestSubscriberMachine, NumberedSubscriberMachine
from zmesh.patterns.ironhouse import ZAP, ZapMachine
from zmesh.patterns.last_value import SOURCES, LastValueMachine
from zmesh.patterns.lazy_pirate import SERVER, LazyPirateMachine
from zmesh.patterns.machine.protocol import DeliverItem, PatternMachine, SendMessage
from zmesh.patterns.majordomo import MajordomoBrokerMachine, MajordomoClientMachine, MajordomoCodec
from zmesh.patterns.paranoid_pirate import (
    CLIENTS,
    QUEUE,
    WORKERS,
    ParanoidPirateCodec,
    ParanoidPirateMachine,
    WorkerCommand,
    WorkerMachine,
)
from zmesh.patterns.pipeline import PipelineMachine
from zmesh.patterns.proxy import CLIENTS as PROXY_CLIENTS
from zmesh.patterns.proxy import SERVERS as PROXY_SERVERS
from zmesh.patterns.proxy import PublicationProxyMachine, RequestProxyMachine
from zmesh.patterns.shared_client import SharedClientMachine
from zmesh.patterns.suicidal_snail import FEED, SnailSubscriberMachine
from zmesh.patterns.titanic import SERVICES, TitanicMachine
from zmesh.patterns.transfer import CLIENTS as TRANSFER_CLIENTS
from zmesh.patterns.transfer import TransferClientMachine, TransferServerMachine

Machines = dict[str, tuple[Callable[[], PatternMachine[Any]], list[str], bool]]  # its sockets; whether they are ROUTERs

ME = b"0123456789abcdef"


def _pair() -> ClonePairMachine:
    return ClonePairMachine(
        CloneServerMachine(),
        BinaryStarMachine(is_primary=True, started_at_ms=1),
        CloneClientMachine(1, ME, random=random.Random(1), is_standby=True),
    )


MACHINES: Machines = {
    "lazy pirate": (LazyPirateMachine, [SERVER], False),
    "paranoid pirate": (
        lambda: ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY)),
        [CLIENTS, WORKERS],
        True,
    ),
    "pirate worker": (
        lambda: WorkerMachine(ParanoidPirateCodec(WorkerCommand.REQUEST), random.Random(1)),
        [QUEUE],
        False,
    ),
    "majordomo": (MajordomoBrokerMachine, [WORKERS], True),
    "majordomo worker": (lambda: WorkerMachine(MajordomoCodec(1), random.Random(1), service=b"s"), [QUEUE], False),
    "majordomo client": (lambda: MajordomoClientMachine(2, timeout_s=1.0, tries=2), [SERVER], False),
    "titanic": (lambda: TitanicMachine(lambda: b"0" * 32, random.Random(1)), [*SERVICES, "caller 0"], False),
    "suicidal snail": (SnailSubscriberMachine, [FEED], False),
    "transfer": (TransferServerMachine, [TRANSFER_CLIENTS], True),
    "transfer's client": (TransferClientMachine, [SERVER], False),
    "espresso": (EspressoMachine, [PUBLISHERS, ESPRESSO_SUBSCRIBERS], False),
    "proxy of publications": (PublicationProxyMachine, [PUBLISHERS, ESPRESSO_SUBSCRIBERS], False),
    "proxy of requests": (RequestProxyMachine, [PROXY_CLIENTS, PROXY_SERVERS], True),
    "shared client": (SharedClientMachine, [SERVER], False),
    "black box": (lambda: BlackBoxMachine(2), [BLACK_BOX_FEED], False),
    "ironhouse": (lambda: ZapMachine({}), [ZAP], True),
    "freelance": (lambda: FreelanceClientMachine(["a", "b"]), ["a", "b"], False),
    "freelance server": (lambda: FreelanceServerMachine(10), [FREELANCE_CLIENTS], True),
    "clone": (CloneServerMachine, [SNAPSHOTS], True),
    "clone's changes": (CloneServerMachine, [CHANGES, UPDATES], False),
    "clone's client": (
        lambda: CloneClientMachine(1, ME, random=random.Random(1)),
        ["snapshots 0", "updates 0", "changes 0"],
        False,
    ),
    "clone's pair": (_pair, [SNAPSHOTS], True),
    "binary star": (lambda: BinaryStarMachine(is_primary=True, started_at_ms=1), [STAR_CLIENTS], True),
    "binary star's peer": (
        lambda: BinaryStarMachine(is_primary=True, started_at_ms=1),
        [PEER_STATUS, OWN_STATUS],
        False,
    ),
    "numbered publication": (lambda: NumberedPublisherMachine(1), [SUBSCRIBERS], False),
    "numbered subscription": (lambda: NumberedSubscriberMachine([b"a"], ME), [PUBLISHER], False),
    "last values": (
        lambda: LastValueMachine(NumberedPublisherMachine(1, keeps_last=True)),
        [SOURCES, SUBSCRIBERS],
        False,
    ),
}
# Parts of the protocols' messages, so that many messages are valid and more are nearly valid.
STARTS = [[], [b""], [b"", b"MDPC01"], [b"", b"MDPW01"], [b"MDPC02"], [b"MDPW02"], [b"\0\0\0\1", b""]]
WORDS = [b"", b"\1", b"\2", b"\3", b"\4", b"\5", b"\6", PING, PONG, b"s", b"A", b"mmi.service", b"200", b"404"]
WORDS += [b"\0\0\0\0\0\0\0\1", b"0" * 32, b"\xff" * 100]
NUMBERS = [b"\0" * 8, b"\0" * 7 + b"\1", b"\0" * 7 + b"\5", b"\0" * 7 + b"\2", b"\xff" * 8]
STARTS += [[b"a", note + run + number] for note in (b"M", b"T") for run in NUMBERS[1:4] for number in NUMBERS]
STARTS += [[b"ICANHAZ?"], [b"A", b"ICANHAZ?"], [b"\1\xff" + ME]]
STARTS += [[key, number, ME, b"ttl=1", b""] for key in (b"a", b"KTHXBAI", b"HUGZ", b"\xff" + ME) for number in NUMBERS]
STARTS += [[b"\xff" + ME, note + run + b"\0" * 8] for note in (b"H", b"B", b"M", b"E", b"G") for run in NUMBERS[1:3]]
WORDS += [b"\1\xff" + ME, *(want + ME + number + b"a" for want in (b"T", b"R") for number in NUMBERS)]
WORDS += [
    state + token + b"\0" * 7 + b"\1" + number
    for state in (b"W", b"A", b"P")
    for token in NUMBERS
    for number in NUMBERS
]

STARTS += [
    [message + b"\0\0\0\1" + number, *rest]
    for message in (b"\x01", b"\x02", b"\x03", b"\x11", b"\x12", b"\x13")
    for number in (*NUMBERS, b"\0\0\0\0\xff\xff\xff\xff", b"\xff" * 8)
    for rest in ([], [b"\xff" * 16], [b"film", b"\xff" * 16], [b"film", b"\0\0\0\0\0\0\0\1" * 2])
]


def _use(machine: PatternMachine[Any], now: float, effects: Sequence[Any]) -> None:
    """Answer what the machine delivers, as a program would."""
    for item in [effect.item for effect in effects if isinstance(effect, DeliverItem)]:
        if isinstance(machine, WorkerMachine):
            list(machine.reply(now, [b"done"]))
        elif isinstance(machine, TransferServerMachine):
            for effect in machine.reply(now, item, b"chunk"):
                assert isinstance(effect, SendMessage | DeliverItem)
        elif isinstance(machine, TransferClientMachine):
            list(machine.take(now, item))


@pytest.mark.computes
@pytest.mark.parametrize("name", MACHINES)
def test_a_machine_survives_garbage(name: str) -> None:
    make, sockets, is_router = MACHINES[name]
    for seed in range(30):
        chance, machine, now = random.Random(seed), make(), 0.0
        list(machine.start(now))
        if isinstance(machine, LazyPirateMachine | FreelanceClientMachine | SharedClientMachine):
            list(machine.request(now, 1, [b"x"]))
        if isinstance(machine, TransferClientMachine):
            machine.fetch(now, b"film", 0)
        for _ in range(200):
            now += chance.choice((0.0, 0.01, 1.0))
            frames = chance.choice(STARTS) + chance.choices(WORDS, k=chance.randint(0, 5))
            if is_router:
                frames.insert(0, chance.choice((b"A", b"B", b"C")))
            effects = list(machine.receive(now, chance.choice(sockets), frames))
            _use(machine, now, effects)
            deadline = machine.next_deadline()
            if deadline is not None and deadline <= now:
                list(machine.handle_timeout(now))


# The machines whose sockets give a large last frame as a view, when their users have a codec.
WITH_VIEWS = {
    name: MACHINES[name]
    for name in MACHINES
    if name.endswith(("worker", "server", "subscription", "snail")) or name in ("binary star", "freelance")
} | {
    "majordomo client": MACHINES["majordomo client"],
    "shared client": MACHINES["shared client"],
    "pipeline": (lambda: PipelineMachine(None, Limits()), [WORKERS], True),
    "newest": (lambda: NewestSubscriberMachine([b"a"], ME), [PUBLISHER], False),
}


@pytest.mark.computes
@pytest.mark.parametrize("name", WITH_VIEWS)
def test_a_machine_survives_a_view_in_place_of_any_frame(name: str) -> None:
    make, (socket, *_), is_router = WITH_VIEWS[name]
    view = zmq.Frame(bytes(100_000), copy=True).buffer.toreadonly()
    machine = make()
    list(machine.start(0.0))
    hello = [b"\xff" + ME, b"H" + NUMBERS[1] + NUMBERS[0]]
    for start in [hello, *STARTS]:
        for words in ([], [b"\1"], [b"\2"], [b"\2", b"A"], [b"\2", b"A", b""]):
            frames = [*([b"A"] if is_router else []), *start, *words]
            if frames:
                _use(machine, 0.0, list(machine.receive(0.0, socket, [*frames, view])))
