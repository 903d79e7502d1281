"""What users give as arguments, as they know it from pyzmq: it works, or an error says what to write."""

from __future__ import annotations

import inspect
import resource
import socket
import threading
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Generic, TypeVar, get_args, get_origin

import pytest
import zmq
import zmq.asyncio

import zmesh.patterns
from tests.patterns.peers import endpoint_of, free_endpoint, free_endpoint_of_four, raw_socket
from zmesh.errors import ConfigurationError, NetworkError, UsageError
from zmesh.patterns import (
    BlackBoxReader,
    Certificate,
    FreelanceClient,
    IronhouseDoor,
    LastValueCache,
    LazyPirateClient,
    MajordomoBroker,
    MajordomoWorker,
    NumberedSubscriber,
    SnailSubscriber,
    TransferClient,
)

ANYWHERE = "tcp://127.0.0.1:*"
QUIETLY = {zmq.LINGER: 0}


@pytest.mark.parametrize(
    "make",
    [
        lambda: FreelanceClient(free_endpoint(), options=QUIETLY),
        lambda: LastValueCache(free_endpoint(), ANYWHERE),
        lambda: BlackBoxReader(free_endpoint(), ANYWHERE, topics=b"price"),
        lambda: NumberedSubscriber(free_endpoint(), b"price", options=QUIETLY),
        lambda: SnailSubscriber((free_endpoint(), free_endpoint()), topics=b"price"),
        lambda: MajordomoWorker(free_endpoint(), b"echo", options=QUIETLY),
    ],
    ids=["an endpoint", "a source", "a worker", "a prefix", "a topic", "a service as bytes"],
)
def test_one_thing_is_taken_where_several_may_be(make: Callable[[], Any]) -> None:
    make().close()


def test_a_name_as_bytes_is_the_same_name() -> None:
    with raw_socket(zmq.ROUTER, bind=ANYWHERE) as broker, MajordomoWorker(endpoint_of(broker), b"echo"):
        assert broker.recv_multipart()[-1] == b"echo"


def terminated_context() -> zmq.Context[zmq.Socket[bytes]]:
    context = zmq.Context()
    context.term()
    return context


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda: SnailSubscriber(free_endpoint(), topics=["price"]), "a topic must be bytes, not str: encode it"),
        (lambda: LazyPirateClient(b"tcp://one:1"), "it must be a string, such as 'tcp://"),
        (lambda: LazyPirateClient("127.0.0.1:5555"), "such as 'tcp://127.0.0.1:5555'"),
        (lambda: LazyPirateClient("tcp://127.0.0.1:99999"), "the port must be at most 65535"),
        (lambda: MajordomoBroker("tcp://127.0.0.1:99999"), "the port must be at most 65535"),
        (lambda: LazyPirateClient("inproc://server"), "pass that context as context="),
        (lambda: LazyPirateClient(free_endpoint(), context=terminated_context()), "pass an open context"),
        (lambda: LazyPirateClient(free_endpoint(), context=5), "must be a zmq.Context"),
        (lambda: LazyPirateClient(free_endpoint(), options=[1]), "must be a dictionary"),
        (lambda: TransferClient(free_endpoint(), window=64), r"for example Window\(chunks=64"),
        (lambda: MajordomoWorker(free_endpoint(), "echo", pulse=1.0), r"must be a Pulse, for example Pulse\("),
    ],
)
def test_the_error_says_what_to_write(make: Callable[[], Any], advice: str) -> None:
    with pytest.raises(UsageError, match=advice):
        make()


def test_directories_and_keys_may_be_texts(tmp_path: Path) -> None:
    ann = Certificate.generate()
    ann.save(str(tmp_path), "ann")
    assert Certificate.load(f"{tmp_path}/ann.key_secret") == ann
    assert Certificate.load_allowed(str(tmp_path)) == {ann.public: "ann"}
    assert ann.client_options(ann.public.decode()) == ann.client_options(ann.public)
    with zmq.Context() as context, IronhouseDoor(context, tmp_path) as door:
        door.allow(ann.public.decode(), "Ann")
        with pytest.raises(UsageError, match="40 Z85 characters"):
            door.allow("Ann", "Ann")


def test_a_server_may_have_more_clients_than_systems_allow_files_at_first() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, hard), hard))
    try:
        with MajordomoBroker(ANYWHERE):
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_too_many_sockets_are_reported() -> None:
    with zmq.Context() as context:
        context.set(zmq.MAX_SOCKETS, 1)
        with context.socket(zmq.PUSH), pytest.raises(UsageError, match="too many open sockets"):
            LazyPirateClient(free_endpoint(), context=context)


@pytest.mark.parametrize("host", ["localhost", socket.if_indextoname(1)])
def test_a_name_is_the_address_that_plain_sockets_use(host: str) -> None:
    with MajordomoBroker(f"tcp://{host}:*") as broker:
        assert broker.endpoint().startswith("tcp://127.0.0.1:")


def test_a_negative_limit_for_frames_is_none() -> None:
    with (
        raw_socket(zmq.REP, bind=ANYWHERE) as server,
        LazyPirateClient(endpoint_of(server), max_frame_bytes=-1, timeout_s=60.0, tries=1) as client,
    ):
        thread = threading.Thread(target=lambda: server.send(server.recv()))
        thread.start()
        (echo,) = client.request(bytes(2 * 1024 * 1024))
        thread.join()
        assert len(echo) == 2 * 1024 * 1024


def test_waits_that_are_no_numbers_are_refused() -> None:
    with NumberedSubscriber(free_endpoint(), options=QUIETLY) as subscriber:
        for timeout_s in ("5", float("nan")):
            with pytest.raises(UsageError, match="a number of seconds"):
                subscriber.receive(timeout_s)


# -- every argument of every class -------------------------------------------------------------------------------------


def _classes() -> Iterator[type]:
    for name in zmesh.patterns.__all__:
        offered = getattr(zmesh.patterns, name)
        if hasattr(offered, "close") and offered is not IronhouseDoor:
            yield offered


def _fitting(cls: type, tmp_path: Path) -> dict[str, Any]:
    """What the class can be made with."""
    if cls.__name__ == "HubPeer":
        return {"endpoint": free_endpoint(), "name": "rover"}
    listens = not cls.__name__.endswith(("Client", "Worker", "Subscriber")) and cls.__name__ != "TitanicServer"
    nobody = free_endpoint()
    fitting = {
        "endpoint": ANYWHERE if listens else nobody,
        "endpoints": [nobody, free_endpoint()],
        "is_primary": True,
        "path": tmp_path / "titanic.db",
        "servers": nobody,
        "service": "echo",
    }
    if cls.__name__ == "CloneServer":
        fitting["endpoint"] = free_endpoint_of_four()
    needed = [each.name for each in inspect.signature(cls).parameters.values() if each.default is each.empty]
    return {name: fitting.get(name, ANYWHERE if name in LISTENING else nobody) for name in needed}


LISTENING = ("clients", "own", "subscribers", "tap", "workers")


@pytest.mark.parametrize("cls", list(_classes()), ids=lambda cls: cls.__name__)
def test_no_wrong_argument_ends_in_an_error_from_within(cls: type, tmp_path: Path) -> None:
    for name in inspect.signature(cls).parameters:
        for wrong in (3, b"x", [2.5], object()):
            arguments = _fitting(cls, tmp_path)
            arguments |= {each: QUIETLY for each in inspect.signature(cls).parameters if each.endswith("options")}
            try:
                made = cls(**arguments | {name: wrong})
            except NetworkError:
                continue
            made.close()


def test_a_context_for_asyncio_will_do() -> None:
    with (
        raw_socket(zmq.REP, bind=ANYWHERE) as server,
        zmq.asyncio.Context() as context,
        LazyPirateClient(endpoint_of(server), timeout_s=60.0, context=context) as client,
    ):
        thread = threading.Thread(target=lambda: server.send(server.recv().upper()))
        thread.start()
        assert client.request(b"x") == [b"X"]
        thread.join()


def test_a_context_creates_sockets_of_its_own_class() -> None:
    bound = []

    class RecordingSocket(zmq.Socket[bytes]):
        def bind(self, addr: str) -> Any:
            bound.append(addr)
            return super().bind(addr)

    class RecordingContext(zmq.Context[RecordingSocket]):
        _socket_class = RecordingSocket

    with RecordingContext() as context, zmesh.patterns.Hub(ANYWHERE, context=context):
        assert bound == [ANYWHERE]


@pytest.mark.parametrize("name", ["SharedClient", "Json", "PeerMessage", "Changed", "Published"])
def test_a_subclass_may_list_generic_before_or_after_a_class_with_a_type_parameter(name: str) -> None:
    base = getattr(zmesh.patterns, name)
    generic = Generic[TypeVar("T")]  # type: ignore[index]  # mypy accepts only a named type variable
    subclasses = [types.new_class("Mine", bases) for bases in [(generic, base), (base, generic)]]
    for cls in (base, *subclasses):
        assert get_origin(cls[int]) is cls
        assert get_args(cls[int]) == (int,)


def test_pulse_has_numbers() -> None:
    with pytest.raises(ConfigurationError, match="heartbeat_s='1' must be a number"):
        zmesh.patterns.Pulse("1", 3)


@pytest.mark.parametrize("value", [2**31, 2**70, -(2**40)])
def test_an_option_that_overflows_is_named(value: int) -> None:
    with pytest.raises(ConfigurationError, match="RCVHWM"):
        zmesh.patterns.Hub("tcp://127.0.0.1:*", options={zmq.RCVHWM: value})
