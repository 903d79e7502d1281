"""Servers and brokers with more requests than they can handle: their limits, their order, and what they skip."""

from __future__ import annotations

import itertools

import pytest
import zmq

from tests.patterns.test_binary_star import server as binary_star
from tests.patterns.test_binary_star import talk
from zmesh.patterns import Limits, Pulse
from zmesh.patterns.binary_star import BinaryStarMachine
from zmesh.patterns.freelance import FreelanceClientMachine, FreelanceServerMachine
from zmesh.patterns.machine.overload import OverloadOptions
from zmesh.patterns.machine.protocol import DeliverItem, SendMessage
from zmesh.patterns.majordomo import MajordomoBrokerMachine
from zmesh.patterns.paranoid_pirate import CLIENTS, WORKERS, ParanoidPirateCodec, ParanoidPirateMachine, WorkerCommand
from zmesh.patterns.proxy import SERVERS, RequestProxyMachine
from zmesh.patterns.shared_client import SharedClientMachine

PATIENT = Pulse(heartbeat_s=0.05, silence_s=600.0)
IN_ORDER = OverloadOptions(fair_queuing=False)
SKIP = OverloadOptions(fair_queuing=False, skip_disconnected=True)
BOTH = OverloadOptions(fair_queuing=True, skip_disconnected=True)
OWN = b"zmesh1:!"
MIB = 2**20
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
    [(IN_ORDER, "a1 a2 a3 b1 c1 c2"), (None, "a1 b1 c1 a2 c2 a3"), (SKIP, "a1 a2 a3 c1 c2"), (BOTH, "a1 c1 a2 c2 a3")],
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
    ("options", "order"), [(IN_ORDER, "a1 a2 a3 a4"), (SKIP, "a1 a2 a3 a4"), (None, "a1 b1 c1 a2")], ids=str
)
def test_a_full_fair_queue_drops_from_the_client_with_the_most_requests(options, order, caplog):
    pool = Pool(options, waiting=4)
    pool.request("a1 a2 a3 a4 a5 b1 c1 b2 a6")
    assert pool.queue.statistics().waiting == 4
    assert pool.order() == order
    assert "dropped 5 request(s)" in logged(pool.queue, caplog)
    assert "Limits(waiting=" in caplog.text


@pytest.mark.parametrize("options", [None, IN_ORDER, SKIP])
def test_old_requests_expire_and_are_reported(options, caplog):
    pool = Pool(options, waiting_s=5.0)
    pool.request("a1 b1 a2")
    pool.request("b2", now=3.0)
    pool.queue.handle_timeout(5.0)
    assert pool.queue.statistics().waiting == 1
    assert pool.order() == "b2"
    assert "dropped 3 request(s)" in logged(pool.queue, caplog)
    assert "Limits(waiting_s=" in caplog.text


@pytest.mark.parametrize("options", [None, IN_ORDER, SKIP])
def test_a_returned_request_is_next_until_it_has_no_tries_left(options, caplog):
    pool = Pool(options, tries=2)
    pool.request("a1 b1 a2")
    for _ in range(2):
        pool.work()
        assert pool.current[-1] == b"a1"
        pool.current = []
    assert pool.order() == "b1 a2"
    assert "tries=" in logged(pool.queue, caplog)


@pytest.mark.parametrize(
    ("client", "skip_disconnected", "is_skipped"),
    [
        (OWN + b"id", None, True),
        (b"zmesh1:#!id", None, True),
        (b"\0bare", None, False),
        (b"zmesh1:a bare socket that accepts errors", None, False),
        (b"\0bare", True, True),
        (OWN + b"id", False, False),
    ],
)
def test_by_default_only_own_clients_are_skipped(client, skip_disconnected, is_skipped):
    pool = Pool(OverloadOptions(skip_disconnected=skip_disconnected))
    pool.send(client, b"left")
    pool.request("b1")
    pool.disconnect(client)
    assert pool.order() == ("b1" if is_skipped else "left b1")


@pytest.mark.parametrize(("client", "order"), [(OWN + b"id", "1 b1 2"), (b"\0bare", "1 b1 2 1 1")])
def test_a_request_that_an_own_client_resends_keeps_its_turn_and_runs_once(client, order):
    pool = Pool(waiting_s=5.0)
    for now, number in enumerate([b"1", b"2", b"1", b"1"]):
        pool.queue.receive(now, CLIENTS, [client, number, b"", number])
    pool.request("b1")
    assert pool.order() == order
    assert pool.queue.losses.total == 0


def test_a_resent_request_expires_later_and_replaces_nothing_else():
    pool = Pool(waiting_s=5.0)
    for now, number in [(0.0, b"1"), (1.0, b"2"), (4.0, b"1")]:
        pool.queue.receive(now, CLIENTS, [OWN, number, b"", number])
    pool.queue.handle_timeout(7.0)
    assert pool.order() == "1"


def test_a_retried_request_replaces_its_waiting_copy():
    pool = Pool()
    pool.work()
    for _ in range(2):
        pool.queue.receive(0.0, CLIENTS, [OWN, b"1", b"", b"x"])
    assert pool.queue.statistics().waiting == 1
    assert pool.order() == "x"


@pytest.mark.parametrize("size_mib", [1, 16])
@pytest.mark.parametrize("has_limit", [True, False])
@pytest.mark.parametrize("name", ["Freelance", "ParanoidPirate", "Majordomo"])
def test_waiting_requests_take_about_256_mib_and_another_client_still_gets_in(name, has_limit, size_mib, caplog):
    overload = OverloadOptions(socket_options={} if has_limit else {zmq.RCVHWM: 0})
    server, socket, envelope = {
        "Freelance": (FreelanceServerMachine(None, overload), CLIENTS, [b"id"]),
        "ParanoidPirate": (Pool(overload).queue, CLIENTS, [b""]),
        "Majordomo": (MajordomoBrokerMachine(overload=overload), WORKERS, [b"", b"MDPC01", b"s"]),
    }[name]
    body = bytes(size_mib * MIB)
    for client in [b"batch"] * (512 // size_mib) + [b"single"]:
        server.receive(0.0, socket, [client, *envelope, body])
    assert server.losses.total == (256 // size_mib + 1 if has_limit else 0)
    assert ("too much memory" in logged(server, caplog)) == has_limit
    if name == "Freelance":
        assert [server.queue.take().address[0] for _ in range(2)] == [b"batch", b"single"]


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
    [(None, "a " * 9, 0), (None, "a " * 10, 10), (IN_ORDER, "a " * 12, 12), (IN_ORDER, ("a " * 9 + "b ") * 3, 0)],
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
def test_only_replies_to_disconnected_clients_count_as_missed(machine, socket, frames, is_disconnected, caplog):
    server = machine()
    for _ in range(10):
        if is_disconnected:
            server.unroutable(0.0, socket, b"C")
        server.unsent(0.0, socket, [b"C", *frames])
    assert ("had disconnected" in logged(server, caplog)) == is_disconnected


@pytest.mark.parametrize("clients", [12, 120, 1200])
@pytest.mark.parametrize("options", [None, SKIP, BOTH], ids=["default", "skip", "both"])
def test_half_of_the_replies_arrive_however_many_clients_time_out(options, clients):
    """Each client reconnects after 2.5 s, and the worker needs 0.3 s. A step is 10 ms."""
    pool = Pool(options)
    pool.work()
    waiting: dict[bytes, int] = {}

    def call(step: int) -> None:
        client = OWN + b"%d/%d" % (step, len(waiting))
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


@pytest.mark.parametrize("callers", [12, 40, 400])
@pytest.mark.parametrize("gives_up_by", ["timeout", "cancellation"])
@pytest.mark.parametrize("kind", ["shared", "freelance"])
def test_replies_arrive_however_many_callers_of_one_client_give_up(kind, gives_up_by, callers):
    """Each caller gives up after 2.5 s and calls again, and the handler needs 0.3 s. A step is 10 ms."""
    settings = {"timeout_s": 2.5, "tries": 1} if gives_up_by == "timeout" else {}
    client = SharedClientMachine(**settings) if kind == "shared" else FreelanceClientMachine(["server"], **settings)
    server = FreelanceServerMachine(None)
    called_at: dict[int, float] = {}
    replies = []

    def perform(now: float, effects) -> None:
        for effect in effects:
            if isinstance(effect, SendMessage) and effect.socket == CLIENTS:
                perform(now, client.receive(now, "server", effect.frames[1:]))
            elif isinstance(effect, SendMessage):
                sent = server.receive(now, CLIENTS, [OWN, *effect.frames])
                perform(now, [each for each in sent if isinstance(each, SendMessage)])
            else:
                del called_at[effect.call_id]
                replies.extend([effect.item] if isinstance(effect, DeliverItem) else [])

    perform(0.0, client.start(0.0))
    running = None
    call_ids = itertools.count(1)
    for step in range(3000):
        now = step / 100
        perform(now, client.handle_timeout(now))
        for call_id in [call_id for call_id, at in called_at.items() if gives_up_by != "timeout" and at + 2.5 <= now]:
            del called_at[call_id]
            perform(now, client.cancel(now, call_id))
        while len(called_at) < min(1 + callers * step // 250, callers):
            call_id = next(call_ids)
            called_at[call_id] = now
            perform(now, client.request(now, call_id, [b"x"]))
        if step % 30 == 0:
            perform(now, server.reply(now, running, running.body) if running else [])
            running = server.queue.take()
    assert replies == [[b"x"]] * len(replies)
    assert len(replies) >= 45  # of 100
    assert server.queue.unanswered <= 2 * callers


def test_a_request_gives_up_only_the_named_requests_of_its_own_client():
    pool = Pool()
    for client, number in [(OWN, b"0001"), (OWN, b"0002"), (OWN + b"other", b"0001"), (b"bare", b"0001")]:
        pool.queue.receive(0.0, CLIENTS, [client, number, b"", client[:1] + number])
    for client in (OWN, b"bare"):
        pool.queue.receive(0.0, CLIENTS, [client, b"00030001", b"", client[:1] + b"0003"])
    assert pool.queue.statistics().requests_dropped == 1
    assert pool.order() == "z0003 z0001 b0001 z0002 b0003"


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
    assert "raise their timeout" in logged(pool.queue, caplog)
    assert "skip_disconnected" not in caplog.text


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
        server.receive(0.0, CLIENTS, [client.encode(), b"", b"x"])
        (reply,) = server.reply(0.0, server.queue.take(), [b"y"])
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
    server.receive(0.0, CLIENTS, [b"C", b"", b"x"])
    server.hold_or_drop(server.queue.take())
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
    for options in (None, SKIP):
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
    assert len(server.queue.replace_placeholders(unread=2)) == 1
    server.unroutable(0.0, CLIENTS, b"C")
    assert server.receive(0.0, CLIENTS, [b"D", b"id", b"x"]) == []
    assert server.queue.unanswered == 1
