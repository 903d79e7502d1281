"""A client keeps its connection to a busy server, and sends a request at most ``tries`` times."""

import math
from collections import Counter

import pytest
import zmq

from tests.patterns.peers import free_endpoint, raw_socket
from zmesh.patterns import SharedClient
from zmesh.patterns.freelance import PING, PONG, FreelanceClientMachine
from zmesh.patterns.lazy_pirate import SERVER
from zmesh.patterns.machine.protocol import ConnectionHealth, DeliverItem, ReopenSocket, ReportError, SendMessage
from zmesh.patterns.shared_client import SharedClientMachine

ALIVE = ConnectionHealth(is_established=True, ended_at=-math.inf)
UNREACHABLE = ALIVE._replace(is_unreachable=True)
NEVER_CONNECTED = ALIVE._replace(is_established=False)
CRASHED = ConnectionHealth(is_established=False, ended_at=0.7)
SPARE = "spare"  # This server always answers pings.


def run(machine, until):
    effects = []
    while (now := machine.next_deadline()) is not None and now <= until:
        new = machine.handle_timeout(now)
        effects += new
        if SendMessage(SPARE, [PING]) in new:
            effects += machine.receive(now, SPARE, [PONG])
    return effects


def requests_in(effects):
    return [effect for effect in effects if isinstance(effect, SendMessage) and effect.frames != [PING]]


def freelance_client(health, servers=(SERVER,), **limits):
    """Return a client that has sent one request, and that request. The server's silence is noticed at time 4."""
    machine = FreelanceClientMachine(servers, timeout_s=20.0, **limits)
    machine.start(0.0)
    for server in servers:
        machine.receive(0.0, server, [PONG])
    (sent,) = machine.request(0.5, 1, [b"x"])
    machine.update_health(SERVER, health)
    return machine, sent


@pytest.mark.parametrize(("health", "tries"), [(ALIVE, 1), (ALIVE, 3), (UNREACHABLE, 1)])
def test_freelance_waits_for_the_reply_of_a_silent_server(health, tries):
    machine, sent = freelance_client(health, tries=tries)
    effects = run(machine, 15.0) + machine.receive(15.0, SERVER, [PONG])
    assert ReopenSocket(SERVER) not in effects
    assert not requests_in(effects)
    assert machine.receive(15.1, SERVER, sent.frames) == [DeliverItem([b"x"], 1)]


@pytest.mark.parametrize(("health", "tries"), [(ALIVE, 1), (ALIVE, 2), (UNREACHABLE, 1), (CRASHED, 1)])
def test_freelance_fails_over_once_to_an_untried_server(health, tries):
    machine, sent = freelance_client(health, [SERVER, SPARE], tries=tries)
    assert requests_in(run(machine, 4.0)) == [SendMessage(SPARE, sent.frames)]
    assert not requests_in(run(machine, 60.0))


@pytest.mark.parametrize(("health", "tries", "copies"), [(CRASHED, 1, 0), (CRASHED, 2, 1), (UNREACHABLE, 2, 1)])
def test_freelance_asks_a_restarted_server_again_if_it_has_tries_left(health, tries, copies):
    machine, sent = freelance_client(health, tries=tries)
    assert ReopenSocket(SERVER) in run(machine, 4.0)
    machine.update_health(SERVER, ALIVE)
    assert machine.receive(4.5, SERVER, [PONG]) == [sent] * copies


def test_freelance_waits_for_the_pong_of_a_server_that_is_busy_with_others():
    machine = FreelanceClientMachine([SERVER], timeout_s=20.0, tries=1)
    machine.start(0.0)
    machine.update_health(SERVER, ALIVE)
    machine.request(0.0, 1, [b"x"])
    assert ReopenSocket(SERVER) not in run(machine, 19.0)
    machine.request(19.0, 2, [b"x"])
    effects = run(machine, 24.0)
    assert ReopenSocket(SERVER) in effects
    (failure,) = (effect for effect in effects if isinstance(effect, ReportError))
    assert "if it is a REP socket, use LazyPirateClient" in str(failure.error)


def test_freelance_sends_a_request_that_did_not_fit_into_the_queue_after_the_next_reply():
    machine, first = freelance_client(ALIVE, tries=1)
    (second,) = machine.request(0.6, 2, [b"y"])
    machine.unsent(0.6, SERVER, second.frames)
    assert requests_in(machine.receive(0.7, SERVER, first.frames)) == [second]


def test_a_request_that_did_not_fit_into_the_queue_leaves_a_silent_server():
    machine, sent = freelance_client(CRASHED, [SERVER, SPARE], tries=1)
    machine.unsent(0.5, SERVER, sent.frames)
    assert requests_in(run(machine, 4.0)) == [SendMessage(SPARE, sent.frames)]


def shared_client(health, tries, requests):
    """Make four requests per timeout to a silent server. Returns the client and its effects."""
    machine = SharedClientMachine(timeout_s=1.0, tries=tries)
    machine.update_health(SERVER, health)
    effects = []
    for number in range(requests):
        effects += run(machine, number / 4) + machine.request(number / 4, number + 1, [b"%d" % number])
    return machine, effects


@pytest.mark.parametrize("tries", [1, 2, 3])
@pytest.mark.parametrize("health", [ALIVE, UNREACHABLE])
def test_the_shared_client_reconnects_without_exceeding_its_tries(health, tries):
    _, effects = shared_client(health, tries, requests=40)
    assert max(Counter(effect.frames for effect in requests_in(effects)).values()) == tries
    assert effects.count(ReopenSocket(SERVER)) >= 2


@pytest.mark.parametrize("tries", [3, 5])
def test_reconnects_leave_each_request_its_last_attempt_for_a_restarted_server(tries):
    machine, first_attempts = shared_client(ALIVE, tries, requests=4)
    restarted_at = tries - 0.9
    run(machine, restarted_at)
    machine.update_health(SERVER, ALIVE._replace(ended_at=restarted_at))
    assert requests_in(run(machine, tries - 0.1)) == first_attempts[1:]


@pytest.mark.parametrize(("health", "reconnects"), [(ALIVE, False), (UNREACHABLE, True), (CRASHED, True)])
def test_one_timeout_does_not_discard_the_other_replies_of_a_live_server(health, reconnects):
    machine, _ = shared_client(health, tries=1, requests=2)
    assert (ReopenSocket(SERVER) in run(machine, 1.0)) is reconnects


def test_a_request_that_never_left_the_client_has_not_used_a_try():
    machine, (_, second) = shared_client(NEVER_CONNECTED, tries=1, requests=2)
    assert run(machine, 1.0)[:2] == [ReopenSocket(SERVER), second]


def test_a_burst_that_exceeds_the_send_queue_reaches_a_late_server():
    endpoint = free_endpoint()
    with SharedClient(endpoint, timeout_s=30.0, tries=1, options={zmq.SNDHWM: 10}) as client:
        futures = [client.submit(b"%d" % number) for number in range(200)]
        with raw_socket(zmq.REP, bind=endpoint) as server:
            for _ in futures:
                server.send(server.recv())
            assert [future.result() for future in futures] == [[b"%d" % number] for number in range(200)]


def test_freelance_queues_no_copy_behind_a_running_request():
    machine = FreelanceClientMachine([SERVER])
    machine.start(0.0)
    machine.receive(0.0, SERVER, [PONG])
    (sent,) = machine.request(0.5, 1, [b"x"])
    machine.update_health(SERVER, ALIVE)
    assert not requests_in(run(machine, 5.5))
    assert machine.receive(5.5, SERVER, sent.frames) == [DeliverItem([b"x"], 1)]
