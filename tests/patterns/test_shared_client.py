"""A client that many threads call at the same time."""

from __future__ import annotations

import gc
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, endpoint_of, free_endpoint, raw_socket
from zmesh.errors import ConfigurationError, PeerError, RequestTimeout, UsageError
from zmesh.patterns import SharedClient
from zmesh.patterns.lazy_pirate import SERVER
from zmesh.patterns.machine.protocol import DeliverItem, ReopenSocket, ReportError, SendMessage
from zmesh.patterns.shared_client import SharedClientMachine


@contextmanager
def answering(server: zmq.Socket[bytes], requests: int) -> Iterator[None]:
    """Answers so many requests, the last one first."""

    def answer() -> None:
        for frames in reversed([server.recv_multipart() for _ in range(requests)]):
            server.send_multipart([*frames[:-1], frames[-1].upper()])

    thread = threading.Thread(target=answer)
    thread.start()
    yield
    thread.join()


def test_many_threads_ask_at_the_same_time_and_each_gets_its_answer() -> None:
    with (
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
        SharedClient(endpoint_of(server), timeout_s=60.0) as client,
    ):
        words = [b"word %d" % number for number in range(8)]
        with answering(server, len(words)), ThreadPoolExecutor(len(words)) as threads:
            assert list(threads.map(client.request, words)) == [[word.upper()] for word in words]


def test_a_late_request_is_sent_again_on_a_new_connection_if_nothing_came() -> None:
    client = SharedClientMachine(timeout_s=1.0, tries=2)
    first, second = (SendMessage(SERVER, (bytes([0, 0, 0, number]), b"", b"%d" % number)) for number in (1, 2))
    assert client.request(10.0, 1, [b"1"]) == [first]
    assert client.request(10.5, 2, [b"2"]) == [second]
    assert client.handle_timeout(11.0) == [ReopenSocket(SERVER), second, first]
    assert client.receive(11.2, SERVER, second.frames) == [DeliverItem([b"2"], 2)]
    assert client.receive(11.3, SERVER, second.frames) == []
    _, failure = client.handle_timeout(12.0)  # Reopening lets a queue skip the request.
    assert isinstance(failure, ReportError)
    assert (failure.call_id, type(failure.error)) == (1, RequestTimeout)
    assert client.next_deadline() is None


def test_a_request_that_was_given_up_is_not_sent_again() -> None:
    client = SharedClientMachine(timeout_s=1.0)
    client.request(0.0, 1, [b"x"])
    client.cancel(0.5, 1)
    assert client.handle_timeout(0.5) == [ReopenSocket(SERVER)]
    assert client.next_deadline() is None
    assert client.handle_timeout(1.0) == []


def test_an_answer_comes_although_the_first_server_died_with_the_request() -> None:
    endpoint = free_endpoint()
    with SharedClient(endpoint, timeout_s=0.3, tries=50) as client, ThreadPoolExecutor(1) as threads:
        with raw_socket(zmq.ROUTER, bind=endpoint) as server:
            answer = threads.submit(client.request, b"x")
            server.recv_multipart()
        with raw_socket(zmq.ROUTER, bind=endpoint) as server:
            while not answer.done():  # an answer that takes longer than the timeout is lost with its connection
                if server.poll(10):
                    *envelope, body = server.recv_multipart()
                    server.send_multipart([*envelope, body.upper()])
            assert answer.result() == [b"X"]


def test_closing_ends_the_calls_that_wait() -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server:
        client = SharedClient(endpoint_of(server), timeout_s=1000.0)
        with ThreadPoolExecutor(1) as threads:
            answer = threads.submit(client.request, b"x")
            server.recv_multipart()
            client.close()
            with pytest.raises(UsageError, match="closed"):
                answer.result()
        client.close()
        with pytest.raises(UsageError, match="closed"):
            client.request(b"x")


def test_a_cancelled_future_ends_its_request() -> None:
    with (
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
        SharedClient(endpoint_of(server), timeout_s=1000.0) as client,
    ):
        for is_sent in (True, False):
            cancelled = client.submit(b"cancelled")
            request = server.recv_multipart() if is_sent else None
            assert cancelled.cancel()
            assert wait([cancelled], PATIENCE_MS / 1000).done
            server.send_multipart(request or server.recv_multipart())
            with answering(server, 1):
                assert client.request(b"next") == [b"NEXT"]


def test_a_reply_that_cannot_be_decoded_fails_only_its_request() -> None:
    with (
        raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server,
        SharedClient(endpoint_of(server), timeout_s=1000.0, codec="json") as client,
        answering(server, 2),
    ):
        valid = client.submit("word")
        invalid = client.submit(True)
        assert isinstance(invalid.exception(), PeerError)
        assert valid.result() == "WORD"


def test_errors_reach_the_thread_that_made_them() -> None:
    with pytest.raises(ConfigurationError, match="cannot use the endpoint"):
        SharedClient("nowhere")
    with SharedClient(free_endpoint(), timeout_s=0.01, tries=1, options={zmq.LINGER: 0}) as client:
        with pytest.raises(UsageError, match="encode it"):
            client.request("x")
        with pytest.raises(RequestTimeout):
            client.request(b"x")


def test_forgotten_client_is_closed_once_no_request_is_pending() -> None:
    with raw_socket(zmq.ROUTER, bind="tcp://127.0.0.1:*") as server:
        client = SharedClient(endpoint_of(server), timeout_s=60.0)
        (thread,) = (thread for thread in threading.enumerate() if thread.name == "shared-client")
        answer = client.submit(b"x")
        del client
        gc.collect()
        request = server.recv_multipart()

        def reply_and_wait() -> None:
            server.send_multipart(request)
            thread.join(PATIENCE_MS / 1000)

        with pytest.warns(ResourceWarning, match="SharedClient was never closed"):
            reply_and_wait()
        assert answer.result() == [b"x"]
        assert not thread.is_alive()
