"""Servers and brokers with more requests than they can handle: their limits, and the two overload options."""

from __future__ import annotations

import pytest

from tests.patterns.test_binary_star import server as binary_star
from tests.patterns.test_binary_star import talk
from zmesh.patterns import Limits, Pulse
from zmesh.patterns.binary_star import BinaryStarMachine
from zmesh.patterns.freelance import FreelanceServerMachine
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.majordomo import MajordomoBrokerMachine
from zmesh.patterns.paranoid_pirate import CLIENTS, WORKERS, ParanoidPirateCodec, ParanoidPirateMachine, WorkerCommand
from zmesh.patterns.proxy import SERVERS, RequestProxyMachine

PATIENT = Pulse(heartbeat_s=0.05, silence_s=600.0)
FAIR = OverloadOptions(fair_queuing=True)
SKIP = OverloadOptions(skip_disconnected=True)
BOTH = OverloadOptions(fair_queuing=True, skip_disconnected=True)
READY = b"\x01"


def logged(machine, caplog) -> str:
    machine.losses.flush()
    return caplog.text


class Pool:
    """A Paranoid Pirate queue without sockets, and its one worker. A request's first letter is its client."""

    def __init__(self, options: OverloadOptions | None = None, **limits) -> None:
        self.queue = ParanoidPirateMachine(ParanoidPirateCodec(WorkerCommand.REPLY), PATIENT, Limits(**limits), options)
        self.queue.start(0.0)
        self.current: list[bytes] = []
        self._gone: set[bytes] = set()

    def request(self, requests: str, now: float = 0.0) -> None:
        for request in requests.encode().split():
            self.send(request[:1], request, now)

    def send(self, client: bytes, body: bytes, now: float = 0.0) -> None:
        self._perform(self.queue.receive(now, CLIENTS, [client, b"", body]))

    def disconnect(self, client: bytes) -> None:
        self._gone.add(client)
        self.queue.unroutable(0.0, CLIENTS, client)

    def work(self, now: float = 0.0) -> None:
        """Let the worker answer its request, or register if it has none."""
        message = self.current or [READY]
        self.current = []
        self._perform(self.queue.receive(now, WORKERS, [b"W", *message]))

    def order(self) -> str:
        handled = []
        if not self.current:
            self.work()
        while self.current:
            handled.append(self.current[-1].decode())
            self.work()
        return " ".join(handled)

    def _perform(self, effects) -> None:
        for effect in effects:
            if effect.socket == WORKERS:
                self.current = list(effect.frames[1:])
            elif effect.frames[0] in self._gone:
                self.disconnect(effect.frames[0])
                self.queue.unsent(0.0, CLIENTS, effect.frames)


@pytest.mark.parametrize(
    ("options", "order"),
    [(None, "a1 a2 a3 b1 c1 c2"), (FAIR, "a1 b1 c1 a2 c2 a3"), (SKIP, "a1 a2 a3 c1 c2"), (BOTH, "a1 c1 a2 c2 a3")],
)
def test_the_options_decide_which_requests_run_in_which_order(options, order):
    pool = Pool(options)
    pool.request("a1 a2 a3 b1 c1 c2")
    pool.disconnect(b"b")
    skipped = 6 - len(order.split())
    assert pool.order() == order
    assert (pool.queue.statistics().waiting, pool.queue.statistics().requests_dropped) == (0, skipped)
    assert pool.queue.losses.total == skipped


@pytest.mark.parametrize(
    ("options", "order"), [(None, "a1 a2 a3 a4"), (SKIP, "a1 a2 a3 a4"), (FAIR, "a1 b1 c1 a2")], ids=str
)
def test_a_full_fair_queue_drops_from_the_client_with_the_most_requests(options, order, caplog):
    pool = Pool(options, waiting=4)
    pool.request("a1 a2 a3 a4 a5 b1 c1 b2 a6")
    assert pool.queue.statistics().waiting == 4
    assert pool.order() == order
    assert "dropped 5 request(s)" in logged(pool.queue, caplog)
    assert "Limits(waiting=" in caplog.text


@pytest.mark.parametrize("options", [None, FAIR, SKIP])
def test_old_requests_expire_and_are_reported(options, caplog):
    pool = Pool(options, waiting_s=5.0)
    pool.request("a1 b1 a2")
    pool.request("b2", now=3.0)
    pool.queue.handle_timeout(5.0)
    assert pool.queue.statistics().waiting == 1
    assert pool.order() == "b2"
    assert "dropped 3 request(s)" in logged(pool.queue, caplog)
    assert "Limits(waiting_s=" in caplog.text


@pytest.mark.parametrize("options", [None, FAIR, SKIP])
def test_a_returned_request_is_next_until_it_has_no_tries_left(options, caplog):
    pool = Pool(options, tries=2)
    pool.request("a1 b1 a2")
    for _ in range(2):
        pool.work()
        assert pool.current[-1] == b"a1"
        pool.current = []
    assert pool.order() == "b1 a2"
    assert "tries=" in logged(pool.queue, caplog)


def test_the_request_of_a_disconnected_client_is_not_retried(caplog):
    pool = Pool(SKIP)
    pool.request("a1 b1")
    pool.work()
    pool.disconnect(b"a")
    pool.current = []
    assert pool.order() == "b1"
    assert "skipped 1 request(s)" in logged(pool.queue, caplog)


@pytest.mark.parametrize(
    ("options", "requests", "count"),
    [(None, "a " * 9, 0), (None, "a " * 10, 10), (FAIR, "a " * 12, 12), (None, ("a " * 9 + "b ") * 3, 0)],
)
def test_ten_replies_in_a_row_that_reach_nobody_name_the_option(options, requests, count, caplog):
    pool = Pool(options)
    pool.request(requests)
    pool.disconnect(b"a")
    pool.order()
    assert pool.queue.losses.total == count
    assert ("pass skip_disconnected=True" in logged(pool.queue, caplog)) == bool(count)


@pytest.mark.parametrize(
    ("machine", "socket", "frames"),
    [
        (lambda: FreelanceServerMachine(10), CLIENTS, [b"id", b"x"]),
        (MajordomoBrokerMachine, WORKERS, [b"", b"MDPC01", b"s", b"x"]),
        (MajordomoBrokerMachine, WORKERS, [b"MDPC02", b"\x03", b"s", b"x"]),
        (RequestProxyMachine, CLIENTS, [b"", b"x"]),
    ],
)
@pytest.mark.parametrize("is_disconnected", [True, False])
def test_only_replies_to_disconnected_clients_name_the_option(machine, socket, frames, is_disconnected, caplog):
    server = machine()
    for _ in range(10):
        if is_disconnected:
            server.unroutable(0.0, socket, b"C")
        server.unsent(0.0, socket, [b"C", *frames])
    assert ("skip_disconnected=True" in logged(server, caplog)) == is_disconnected


@pytest.mark.parametrize("clients", [12, 120, 1200])
@pytest.mark.parametrize("options", [SKIP, BOTH], ids=["skip", "both"])
def test_half_of_the_replies_arrive_however_many_clients_time_out(options, clients):
    """Each client reconnects after 2.5 s, and the worker needs 0.3 s. A step is 10 ms."""
    pool = Pool(options)
    pool.work()
    waiting: dict[bytes, int] = {}

    def call(step: int) -> None:
        client = b"%d/%d" % (step, len(waiting))
        while client in waiting:
            client += b"'"
        waiting[client] = step
        pool.send(client, b"x")

    useful = 0
    for step in range(3000):
        for _ in range(min(clients * (step + 1) // 250, clients) - len(waiting)):
            call(step)
        for client in [client for client, sent_at in waiting.items() if sent_at + 250 <= step]:
            del waiting[client]
            pool.disconnect(client)
            call(step)
        if step % 30 == 29 and pool.current:
            useful += waiting.pop(pool.current[0], None) is not None
            pool.work()
    assert useful >= 45  # of 100


def test_a_patient_client_is_served_although_every_other_reply_is_too_late():
    pool = Pool(SKIP)
    pool.request("a1 b1 c1 p1")
    pool.work()
    for number in range(8):
        pool.send(b"%d" % number, b"x")
        pool.disconnect(pool.current[0])
        pool.work()
        if pool.current[-1] == b"p1":
            return
    pytest.fail("the oldest request starves")


def test_missed_replies_without_a_queue_change_no_order_and_do_not_name_the_option_again(caplog):
    pool = Pool(SKIP)
    pool.work()
    for _ in range(10):
        pool.request("a1")
        pool.disconnect(b"a")
        pool.work()
    pool.request("b1 c1 d1")
    assert pool.order() == "b1 c1 d1"
    assert logged(pool.queue, caplog) == ""


def active_star() -> BinaryStarMachine:
    primary = binary_star()
    backup = binary_star(is_primary=False)
    for _ in range(2):
        talk(0.0, primary, backup)
    return primary


@pytest.mark.parametrize("machine", [lambda: FreelanceServerMachine(10), active_star])
@pytest.mark.parametrize(("clients", "count"), [("a" * 10, 10), ("ab" * 10, 0)])
def test_a_server_without_workers_counts_missed_replies_in_the_same_way(machine, clients, count):
    server = machine()
    for client in clients:
        (delivered,) = server.receive(0.0, CLIENTS, [client.encode(), b"", b"x"])
        (reply,) = server.reply(0.0, delivered.item, [b"y"])
        if client == "a":
            server.unroutable(0.0, CLIENTS, b"a")
            server.unsent(0.0, CLIENTS, reply.frames)
    assert server.losses.total == count


def test_a_missed_pong_is_no_missed_reply():
    server = FreelanceServerMachine(10)
    for _ in range(10):
        server.unroutable(0.0, CLIENTS, b"C")
        server.unsent(0.0, CLIENTS, [b"C", b"PONG"])
    assert server.losses.total == 0


def test_a_binary_star_server_reports_the_requests_that_it_gives_up(caplog):
    server = active_star()
    (delivered,) = server.receive(0.0, CLIENTS, [b"C", b"", b"x"])
    server.hold_or_drop(delivered.item)
    assert "dropped 1 request(s)" in logged(server, caplog)
    assert "silence_s=" in caplog.text


def test_a_proxy_queues_fairly_and_skips():
    proxy = RequestProxyMachine(waiting=4, overload=BOTH)
    (refused,) = proxy.receive(0.0, CLIENTS, [b"a", b"", b"a1"])
    proxy.unsent(0.0, SERVERS, refused.frames)
    for request in (b"a2", b"a3", b"a4", b"b1", b"c1"):
        proxy.receive(0.0, CLIENTS, [request[:1], b"", request])
    proxy.unroutable(0.0, CLIENTS, b"b")
    assert [effect.frames[-1] for _ in range(4) for effect in proxy.handle_timeout(1.0)] == [b"a1", b"c1", b"a2"]
    assert proxy.statistics().dropped == 3


# -- several services --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("waiting", [10, 1000])
@pytest.mark.parametrize("has_worker", [True, False])
def test_a_service_that_fills_the_broker_stops_no_other(waiting, has_worker, caplog):
    broker = MajordomoBrokerMachine(limits=Limits(waiting=waiting))
    if has_worker:
        broker.receive(0.0, WORKERS, [b"W", b"", b"MDPW01", READY, b"other"])
    for service in (b"stalled", b"other"):
        for _ in range(2 * waiting):
            broker.receive(0.0, WORKERS, [b"C", b"", b"MDPC01", service, b"x"])
    share = waiting if has_worker else waiting // 2
    assert broker.statistics().waiting == waiting + share
    assert "service 'other'" in logged(broker, caplog)


def test_a_broker_with_the_options_tells_titanic_that_a_request_waits():
    answers = []
    for options in (None, BOTH):
        broker = MajordomoBrokerMachine(overload=options)
        broker.receive(0.0, WORKERS, [b"W", b"", b"MDPW01", READY, b"s"])
        for client in (b"B", b"C"):
            broker.receive(0.0, WORKERS, [client, b"", b"MDPC01", b"s", b"x"])
        answers.append(broker.receive(1.0, WORKERS, [b"C", b"", b"MDPC01", b"mmi.zmesh.work-time", b"s"]))
    assert answers[0] == answers[1]


def test_made_up_services_do_not_raise_the_limit():
    broker = MajordomoBrokerMachine(limits=Limits(waiting=10))
    for number in range(100):
        broker.receive(0.0, WORKERS, [b"C", b"", b"MDPC01", b"%d" % number, b"x"])
    assert broker.statistics().waiting == 10


def test_a_lost_placeholder_delays_no_request_and_skipping_leaves_none_behind():
    server = FreelanceServerMachine(10, SKIP)
    for _ in range(3):
        assert len(server.receive(0.0, CLIENTS, [b"C", b"id", b"x"])) == 1
    assert len(server.queue.deliver_placeholders(unread=2)) == 1
    server.unroutable(0.0, CLIENTS, b"C")
    assert server.receive(0.0, CLIENTS, [b"D", b"id", b"x"]) == []
    assert server.queue.unanswered == 1
