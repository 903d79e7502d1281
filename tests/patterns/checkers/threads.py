"""Checks the blocking classes under several threads and signal handlers. Each check runs every row of ``ROWS``."""

from __future__ import annotations

import gc
import itertools
import queue
import signal
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random
from types import FrameType
from typing import Any, NamedTuple

from tests.patterns.checkers.invariants import PATIENCE_S, Invariant, fail, require, require_equal
from tests.patterns.peers import free_endpoint_of_four
from tests.patterns.table import ANYWHERE, echo
from zmesh import patterns
from zmesh.patterns import Limits, NetworkError, PeerError, PeerMessage, Pulse, RequestTimeout, UsageError
from zmesh.patterns.machine import blocking

NEVER_S = 1000.0
RETRY_S = 0.2
ROUNDS = 40
INTERRUPTS = 15
PAUSES_S = (0, 0, 0, 0.0001, 0.001, blocking.RAPID_WAIT_S)
SWITCH_INTERVALS_S = (1e-5, 1e-4, 5e-3)


class Activity(NamedTuple):
    """An object, and the call that keeps it busy if it is repeated."""

    owner: Any
    call: Callable[[], object]
    is_shared: bool  # whether several threads may make this call at once


class Setup:
    """The objects of one row. Its clients make exchanges, and its services run in the background."""

    def __init__(self, row: Callable[[Setup], None], timeout_s: float) -> None:
        self.name = row.__name__
        self.timeout_s = timeout_s
        self.timeouts = {"timeout_s": timeout_s, "tries": 1}
        self.pulse = Pulse(timeout_s / 2, 5 * timeout_s)
        self.services: list[Activity] = []
        self.client: Activity
        self._tokens = itertools.count()
        self._arrivals: dict[bytes, queue.SimpleQueue[None]] = defaultdict(queue.SimpleQueue)
        self._threads: list[tuple[Any, threading.Thread]] = []
        self._stopped: list[Any] = []
        self._may_fail = timeout_s != NEVER_S
        row(self)

    def add(self, owner: Any, call: Callable[[], object] | None = None, is_shared: bool = True) -> Any:
        """Add a service. By default, it runs or echoes requests."""
        call = call or getattr(owner, "run", None) or partial(owner.serve, echo)
        self.services.append(Activity(owner, call, is_shared))
        return owner

    def asks(self, owner: Any, ask: Callable[[list[bytes]], Any], is_shared: bool = True) -> None:
        """Set the client. ``ask`` must return the frames that it is given."""

        def exchange() -> None:
            frames = [b"%d" % next(self._tokens), b"second", b"third"]
            require_equal(ask(frames), frames)

        self.client = Activity(owner, exchange, is_shared)

    def sends(self, owner: Any, send: Callable[[list[bytes]], object]) -> None:
        """Set a client whose frames a service passes to ``arrived``."""

        def ask(frames: list[bytes]) -> list[bytes]:
            arrival = self._arrivals[frames[0]]
            send(frames)
            try:
                arrival.get(timeout=self.timeout_s)
            except queue.Empty:
                raise RequestTimeout("the message has not arrived") from None
            return frames

        self.asks(owner, ask)

    def arrived(self, frames: list[bytes] | None) -> None:
        if frames is not None:
            require_equal(frames[1:], [b"second", b"third"])
            self._arrivals[frames[0]].put(None)

    def start(self, activity: Activity, threads: int = 1) -> None:
        """Repeat the call until its object is closed."""

        def repeat() -> None:
            while activity.owner not in self._stopped:
                self.attempt(activity)

        for _ in range(threads if activity.is_shared else 1):
            self._threads.append((activity.owner, start_thread(repeat)))

    def attempt(self, activity: Activity) -> bool:
        """Make the call once. Returns whether it has succeeded."""
        try:
            activity.call()
        except NetworkError as error:
            is_closed = isinstance(error, UsageError) and activity.owner in self._stopped
            if not is_closed and not (isinstance(error, PeerError) and self._may_fail):
                raise
            return False
        return True

    def require_exchange(self, when: str) -> None:
        def exchange() -> None:
            while not self.attempt(self.client):
                pass

        join([start_thread(exchange)], Invariant.PROGRESS, f"{self.name}: no exchange succeeds {when}")

    def close(self, owner: Any) -> None:
        """Close an object from a new thread. That must end the calls of the other threads."""
        name = f"{self.name}: {type(owner).__name__}"
        self._stopped.append(owner)
        join([start_thread(owner.close)], Invariant.SHUTDOWN, f"{name}.close hangs")
        callers = [thread for each, thread in self._threads if each is owner]
        join(callers, Invariant.SHUTDOWN, f"{name} has a call that outlasts close")

    def close_all(self) -> None:
        self._may_fail = True
        for activity in [self.client, *reversed(self.services)]:
            self.close(activity.owner)


def start_thread(target: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


def join(threads: Iterable[threading.Thread], invariant: Invariant, reason: str) -> None:
    for thread in threads:
        thread.join(PATIENCE_S)
        require(not thread.is_alive(), invariant, reason)


# -- the rows ----------------------------------------------------------------------------------------------------------


def lazy_pirate(setup: Setup) -> None:
    server = setup.add(patterns.FreelanceServer(ANYWHERE))
    client = patterns.LazyPirateClient(server.endpoint(), **setup.timeouts)
    setup.asks(client, lambda frames: client.request(*frames))


def freelance(setup: Setup) -> None:
    server = setup.add(patterns.FreelanceServer(ANYWHERE))
    client = patterns.FreelanceClient(server.endpoint(), pulse=setup.pulse, **setup.timeouts)
    setup.asks(client, lambda frames: client.request(*frames))


def paranoid_pirate(setup: Setup) -> None:
    limits = Limits(work_s=setup.timeout_s)
    broker = setup.add(patterns.ParanoidPirateQueue(ANYWHERE, ANYWHERE, pulse=setup.pulse, limits=limits))
    setup.add(patterns.ParanoidPirateWorker(broker.endpoint("workers"), pulse=setup.pulse), is_shared=False)
    client = patterns.SharedClient(broker.endpoint("clients"), **setup.timeouts)
    setup.asks(client, lambda frames: client.request(*frames))


def majordomo(setup: Setup) -> None:
    broker = setup.add(patterns.MajordomoBroker(ANYWHERE, pulse=setup.pulse, limits=Limits(work_s=setup.timeout_s)))
    setup.add(patterns.MajordomoWorker(broker.endpoint(), "echo", pulse=setup.pulse), is_shared=False)
    client = patterns.MajordomoClient(broker.endpoint(), **setup.timeouts)
    setup.asks(client, lambda frames: client.request("echo", *frames))


def pipeline(setup: Setup) -> None:
    source = patterns.Pipeline(ANYWHERE, work_s=setup.timeout_s, pulse=setup.pulse)
    setup.add(patterns.ParanoidPirateWorker(source.endpoint(), pulse=setup.pulse), is_shared=False)
    setup.asks(source, lambda frames: sorted(reply[0] for _, reply in source.results(frames)), is_shared=False)


def transfer(setup: Setup) -> None:
    def read(name: bytes, number: int) -> bytes | None:
        return [*name.split(), None][min(number, 3)]

    server = patterns.TransferServer(ANYWHERE)
    setup.add(server, partial(server.serve, read))
    client = patterns.TransferClient(server.endpoint(), **setup.timeouts)
    setup.asks(client, lambda frames: list(client.fetch(b" ".join(frames))), is_shared=False)


def hub(setup: Setup) -> None:
    def send_back() -> None:
        event = center.receive()
        if isinstance(event, PeerMessage):
            center.send(event.name, *event.body)

    center = setup.add(patterns.Hub(ANYWHERE, pulse=setup.pulse), send_back)
    peer = patterns.HubPeer(center.endpoint(), "peer", pulse=setup.pulse)
    setup.add(peer, lambda: setup.arrived(peer.receive()))
    setup.sends(peer, lambda frames: peer.send(*frames))


def clone(setup: Setup) -> None:
    def receive() -> None:
        change = client.receive()
        if change is not None:
            setup.arrived([change.key, *change.value.split()])

    server = setup.add(patterns.CloneServer(free_endpoint_of_four(), pulse=setup.pulse))
    client = setup.add(patterns.CloneClient(server.endpoint(), pulse=setup.pulse, timeout_s=setup.timeout_s), receive)
    setup.sends(client, lambda frames: client.set(frames[0], b" ".join(frames[1:])))


def publications(setup: Setup) -> None:
    proxy = setup.add(patterns.PublicationProxy(ANYWHERE, ANYWHERE))
    subscriber = patterns.PlainSubscriber(proxy.endpoint("subscribers"))
    setup.add(subscriber, lambda: setup.arrived(subscriber.receive()))
    publisher = patterns.PlainPublisher(proxy.endpoint("publishers"), bind=False)

    def publish(frames: list[bytes]) -> None:
        publisher.wait(timeout_s=setup.timeout_s)
        publisher.publish(*frames)

    setup.sends(publisher, publish)


ROWS = (lazy_pirate, freelance, paranoid_pirate, majordomo, pipeline, transfer, hub, clone, publications)


# -- the checks --------------------------------------------------------------------------------------------------------


def wakeups(row: Callable[[Setup], None], random: Random) -> None:
    """No timer ever fires, so a lost wake-up leaves an exchange stuck, however fast or slow the machine is."""
    blocking.SAMPLE_INTERVAL_S = NEVER_S
    setup = Setup(row, NEVER_S)
    for service in setup.services:
        setup.start(service, random.randint(1, 3))

    def exchange(pause_s: float) -> None:
        time.sleep(pause_s)
        setup.client.call()

    # Each round ends in silence, because further messages would make up for a lost wake-up.
    for _ in range(ROUNDS):
        pauses = random.choices(PAUSES_S, k=random.randint(1, 3) if setup.client.is_shared else 1)
        threads = [start_thread(partial(exchange, pause_s)) for pause_s in pauses]
        join(threads, Invariant.PROGRESS, f"{setup.name}: an exchange is stuck")
    setup.close_all()


def close(row: Callable[[Setup], None], random: Random) -> None:
    """Another thread closes a busy object."""
    setup = Setup(row, RETRY_S)
    for service in setup.services:
        setup.start(service, random.randint(1, 3))
    setup.require_exchange("at the start")
    setup.start(setup.client, random.randint(1, 3))
    time.sleep(random.uniform(0, 0.03))
    setup.close(random.choice([setup.client, *setup.services]).owner)
    setup.close_all()


def signals(row: Callable[[Setup], None], random: Random) -> None:
    """A signal handler raises in a call of the main thread. Other threads must then be able to use the object."""
    # Python ignores an exception in a finalizer, and the collector could run one for any object of this process.
    gc.disable()
    setup = Setup(row, RETRY_S)
    activities = [setup.client, *setup.services]
    victim = random.choice(activities)
    is_interrupted = threading.Event()

    def keep_asking() -> None:
        while not is_interrupted.is_set():
            setup.attempt(setup.client)

    for service in setup.services:
        if service is not victim:
            setup.start(service)
    clients = [] if victim is setup.client else [start_thread(keep_asking)]
    name = f"{setup.name}: {type(victim.owner).__name__}"
    for _ in range(INTERRUPTS):
        _interrupt(name, partial(setup.attempt, victim), random)
    is_interrupted.set()
    if victim is not setup.client:
        setup.start(victim)
    join(clients, Invariant.PROGRESS, f"{name} was interrupted, and its client is stuck")
    setup.require_exchange(f"after {type(victim.owner).__name__} was interrupted")
    setup.close_all()


def _interrupt(name: str, call: Callable[[], object], random: Random) -> None:
    error_type = random.choice([KeyboardInterrupt, SystemExit])
    has_raised = False

    def handle(_signum: int, frame: FrameType | None) -> None:
        nonlocal has_raised
        # To build a traceback, pyzmq's abi3 wheel evaluates a line of Python, and discards any exception from that.
        if not has_raised and frame is not None and frame.f_code.co_filename.endswith("_zmq.py"):
            signal.setitimer(signal.ITIMER_REAL, 0.0002, PATIENCE_S)
            return
        require(not has_raised, Invariant.SHUTDOWN, f"{name} has swallowed {error_type.__name__}, or hangs after it")
        has_raised = True
        raise error_type

    signal.signal(signal.SIGALRM, handle)
    with suppress(error_type):
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0002, 0.01), PATIENCE_S)
        while not has_raised:
            call()
        fail(Invariant.SHUTDOWN, f"{name} has swallowed {error_type.__name__}")
    signal.setitimer(signal.ITIMER_REAL, 0)


def run_rows(check: Callable[[Callable[[Setup], None], Random], None], random: Random) -> None:
    for row in ROWS:
        print(row.__name__)
        sys.setswitchinterval(random.choice(SWITCH_INTERVALS_S))
        check(row, random)


THREAD_CHECKS = (wakeups, close, signals)
