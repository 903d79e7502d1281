"""A hub on real sockets, with its own peers and with bare DEALER sockets."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import signal
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, ROOT, end, free_endpoint, on_event_loop, raw_socket, start
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh import patterns
from zmesh.patterns import (
    Certificate,
    ConfigurationError,
    Hub,
    HubPeer,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerMessage,
    PeerSilent,
    Pulse,
    Refused,
    RequestTimeout,
    UsageError,
)
from zmesh.patterns.hub import handles

both_forms = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
QUICK = Pulse(0.05, PATIENCE_S)
QUIETLY = {zmq.LINGER: 0}


def bare_dealer(stage, hub, options):
    dealer = stage.socket(zmq.DEALER)
    for option, value in options.items():
        dealer.set(option, value)
    dealer.connect(hub.endpoint())
    return dealer


async def next_data(dealer):
    while (frames := await dealer.recv_multipart()) == [b""]:
        pass
    return frames


@pytest.mark.parametrize("ending", ["pass", "del peer"])
def test_a_script_that_forgets_to_close_delivers_its_message(ending):
    program = f"""
import sys, zmq
from zmesh.patterns import HubPeer
peer = HubPeer(sys.argv[1], "rover", options={{zmq.LINGER: -1}})
peer.send(b"only")
{ending}
"""
    with Hub(ANYWHERE, pulse=CALM) as hub:
        script = start(program, hub.endpoint())
        try:
            assert hub.receive(PATIENCE_S) == PeerJoined("rover")
            assert hub.receive(PATIENCE_S) == PeerMessage("rover", [b"only"])
            assert script.wait(PATIENCE_S) == 0
        finally:
            end(script)


def test_closing_reports_the_unread_messages(caplog):
    with Hub(ANYWHERE) as hub, HubPeer(hub.endpoint(), "rover", options={zmq.LINGER: PATIENCE_MS}) as peer:
        peer.send(b"one")
        peer.send(b"two")
    assert "closing has discarded 2 unread message(s) from 'rover'" in caplog.text


@both_forms
@on_event_loop
async def test_a_short_script_delivers_its_message_and_leaves(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE)
        async with staged(is_async, tmp_path) as script:
            peer = await script.open("HubPeer", hub.endpoint(), "rover", options={zmq.LINGER: PATIENCE_MS})
            await script.call(peer.send, b"one", b"two")
        for event in (PeerJoined("rover"), PeerMessage("rover", [b"one", b"two"]), PeerLeft("rover")):
            assert await stage.call(hub.receive) == event
        with pytest.raises(PeerLost, match="'rover' has not joined, or has left"):
            await stage.call(hub.send, "rover", b"late")
        with pytest.raises(RequestTimeout, match="have not joined: 'rover'"):
            await stage.call(partial(hub.wait, "rover", timeout_s=0))


@both_forms
@pytest.mark.parametrize("is_bare", [False, True], ids=["HubPeer", "DEALER"])
@on_event_loop
async def test_a_full_peer_makes_the_sender_wait(is_async, is_bare, tmp_path):
    padding = bytes(1000 if is_bare else 100_000)
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, options={zmq.SNDBUF: 65536})
        if is_bare:
            dealer = bare_dealer(stage, hub, {zmq.ROUTING_ID: b"rover", zmq.RCVHWM: 10, zmq.RCVBUF: 65536})
            await dealer.send(b"")
            receive = partial(next_data, dealer)
        else:
            receive = partial(stage.call, (await stage.open("HubPeer", hub.endpoint(), "rover")).receive)
        assert await stage.call(hub.receive) == PeerJoined("rover")
        for count in itertools.count():
            assert count < 10_000
            try:
                sending = hub.send("rover", b"%d" % count, padding, timeout_s=0)
                if is_async:
                    await sending
            except RequestTimeout:
                break
        waiting = stage.background(stage.call(hub.send, "rover", b"%d" % count, padding))
        for number in range(count + 1):
            assert await receive() == [b"%d" % number, padding]
        await waiting


@both_forms
@on_event_loop
async def test_a_bare_dealer_joins_returns_after_a_reboot_and_leaves(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, codec="json", pulse=QUICK)
        await bare_dealer(stage, hub, {zmq.ROUTING_ID: b"drone", zmq.RECONNECT_IVL: -1}).send(b"")
        assert await stage.call(hub.receive) == PeerJoined("drone")
        rebooted = bare_dealer(stage, hub, {zmq.ROUTING_ID: b"drone"})
        await rebooted.send(b"no JSON")
        await rebooted.send(b"[1]")
        assert await stage.call(hub.receive) == PeerMessage("drone", [1])
        assert hub.dropped() == 1
        await stage.call(hub.send, "drone", [2])
        assert await next_data(rebooted) == [b"[2]"]
        rebooted.close()
        assert await stage.call(hub.receive) == PeerLeft("drone")


@both_forms
@on_event_loop
async def test_a_peer_reconnects_to_a_restarted_hub_without_repeating_a_message(is_async, tmp_path):
    endpoint = free_endpoint()
    async with staged(is_async, tmp_path) as stage:
        peer = await stage.open("HubPeer", endpoint, "rover", pulse=QUICK)
        for report in (b"first", b"second", b"third"):
            await stage.call(peer.send, report)
            async with staged(is_async, tmp_path) as run:
                hub = await run.open("Hub", endpoint, options={zmq.LINGER: PATIENCE_MS})
                assert await run.call(hub.receive) == PeerJoined("rover")
                assert await run.call(hub.receive) == PeerMessage("rover", [report])
                await run.call(hub.send, "rover", report)
            assert await stage.call(peer.receive) == [report]


@on_event_loop
async def test_a_blocking_peer_and_hub_send_heartbeats_between_calls(tmp_path):
    async with staged(False, tmp_path) as stage:
        router = stage.socket(zmq.ROUTER)
        router.bind(ANYWHERE)
        await stage.open("HubPeer", router.get_string(zmq.LAST_ENDPOINT), "rover", pulse=QUICK)
        dealer = bare_dealer(stage, await stage.open("Hub", ANYWHERE, pulse=QUICK), {})
        await dealer.send(b"")
        for _ in range(3):
            assert await router.recv_multipart()
            assert await dealer.recv_multipart() == [b""]


@both_forms
@on_event_loop
async def test_a_peer_cannot_take_the_name_of_another_key(is_async, tmp_path, caplog):
    own, rover, crane = (Certificate.generate() for _ in range(3))
    as_crane = crane.client_options(own.public)
    async with staged(is_async, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        await stage.open("IronhouseDoor", context, {rover.public: "rover", crane.public: "crane"})
        hub = await stage.open("Hub", ANYWHERE, options=own.ironhouse_options(), context=context)
        peer = await stage.open("HubPeer", hub.endpoint(), options=rover.client_options(own.public))
        assert await stage.call(hub.receive) == PeerJoined("rover")
        misnamed = await stage.open("HubPeer", hub.endpoint(), "rover", options=as_crane)
        with pytest.raises(Refused, match="its key has the name 'crane', not 'rover'"):
            await stage.call(misnamed.receive)
        await bare_dealer(stage, hub, {**as_crane, zmq.ROUTING_ID: b"rover"}).send(b"misnamed")
        await until(lambda: "do not set its routing id" in caplog.text, "the DEALER is refused")
        await bare_dealer(stage, hub, as_crane).send(b"hello")
        assert await stage.call(hub.receive) == PeerJoined("crane")
        assert await stage.call(hub.receive) == PeerMessage("crane", [b"hello"])
        await stage.call(hub.send, "rover", b"secret")
        assert await stage.call(peer.receive) == [b"secret"]


@on_event_loop
async def test_a_hub_with_keys_but_no_door_names_nobody(tmp_path, caplog):
    own = Certificate.generate()
    with pytest.raises(ConfigurationError, match="context="):
        Hub(ANYWHERE, options=own.ironhouse_options())
    async with staged(True, tmp_path) as stage:
        context = stage.stack.enter_context(zmq.Context())
        hub = await stage.open("Hub", ANYWHERE, options=own.stonehouse_options(), context=context)
        await stage.open("HubPeer", hub.endpoint(), "rover", options=own.client_options(own.public))
        await until(hub.dropped, "the greeting is dropped")
        assert hub.peers() == []
        assert "IronhouseDoor" in caplog.text


@both_forms
@on_event_loop
async def test_closing_ends_a_waiting_send_and_reports_the_loss(is_async, tmp_path, caplog):
    async with staged(is_async, tmp_path) as stage:
        peer = await stage.open("HubPeer", free_endpoint(), "rover", options=QUIETLY)
        await stage.call(peer.send, bytes(2**22))
        waiting = asyncio.ensure_future(stage.call(peer.send, b"more"))
        with pytest.raises(RequestTimeout, match="the hub is unreachable"):
            await stage.call(partial(peer.send, b"more", timeout_s=0.01))
    with pytest.raises(UsageError, match="closed"):
        await waiting
    assert "the last 1 message(s) to 'hub' may be lost" in caplog.text


def test_a_replaced_peer_is_told_and_null_does_not_end_an_iteration():
    with Hub(ANYWHERE, codec="json", pulse=CALM) as hub:
        connect = partial(HubPeer, hub.endpoint(), "rover", codec="json", pulse=CALM)
        with connect() as older:
            hub.wait("rover", timeout_s=PATIENCE_S)
            hub.send("rover", None)
            messages = iter(older)
            assert next(messages) is None
            with connect(), pytest.raises(Refused, match="a newer peer is named 'rover'"):
                next(messages)


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({}, "needs a name"),
        ({"name": "x" * 256}, "at most 255"),
        ({"name": "rover", "options": {zmq.ROUTING_ID: b"rover"}}, "manages zmq.ROUTING_ID"),
        ({"name": "rover", "max_frame_bytes": 100}, "at least 1024"),
        ({"name": "rover", "options": {zmq.SNDHWM: -1}}, "zmq.SNDHWM=-1 must be a number of messages"),
    ],
)
def test_unusable_settings_are_rejected(settings, advice):
    with pytest.raises(ConfigurationError, match=advice):
        HubPeer(free_endpoint(), **settings)


def test_unusable_settings_of_a_hub_are_rejected():
    with pytest.raises(ConfigurationError, match="at least one endpoint"):
        Hub([])
    with pytest.raises(ConfigurationError, match="must be True or False"):
        Hub(ANYWHERE, bare_heartbeats="no")
    with pytest.raises(ConfigurationError, match="fair_queuing=1 must be True or False"):
        Hub(ANYWHERE, fair_queuing=1)


@pytest.mark.parametrize("count", [2, 200])
@pytest.mark.parametrize("settings", [{}, {"fair_queuing": True}], ids=["default", "fair"])
def test_a_message_overtakes_those_of_another_peer_only_with_fair_queuing(settings, count):
    with Hub(ANYWHERE, pulse=CALM, **settings) as hub:
        for name, sent in (("worker", count), ("operator", 1)):
            # Closing waits until the hub has confirmed the messages.
            with HubPeer(hub.endpoint(), name, pulse=CALM, options={zmq.LINGER: PATIENCE_MS}) as peer:
                for _ in range(sent):
                    peer.send(b"report")
        events = iter(partial(hub.receive, PATIENCE_S), None)
        messages = (event for event in events if isinstance(event, PeerMessage))
        senders = [message.name for message in itertools.islice(messages, count + 1)]
    assert senders.index("operator") == (1 if settings else count)


def test_a_hub_listens_on_several_endpoints():
    endpoints = ["inproc://hub", free_endpoint(), free_endpoint()]
    with zmq.Context() as context, Hub(endpoints, pulse=CALM, context=context) as hub, ExitStack() as stack:
        assert hub.endpoint() == endpoints[-1]
        for endpoint in endpoints:
            peer = stack.enter_context(HubPeer(endpoint, endpoint, pulse=CALM, context=context))
            hub.wait(endpoint, timeout_s=PATIENCE_S)
            hub.send(endpoint, b"welcome")
            assert peer.receive(PATIENCE_S) == [b"welcome"]


def test_the_example_in_the_docstring_survives_a_peer_that_has_left_again():
    class VisitedHub(Hub):
        def __iter__(self):
            with HubPeer(self.endpoint(), "rover", options={zmq.LINGER: PATIENCE_MS}) as peer:
                peer.send(b"only")
            events = [self.receive(PATIENCE_S) for _ in range(3)]
            assert events[::2] == [PeerJoined("rover"), PeerLeft("rover")]
            return iter(events)

    example = textwrap.dedent(Hub.__doc__.partition("Example::")[2]).replace("tcp://*:5555", ANYWHERE)
    names = {name: getattr(patterns, name) for name in ("PeerJoined", "PeerLost")}
    exec(example, names | {"Hub": VisitedHub, "contextlib": contextlib})  # noqa: S102  # The example is the project's own.


@both_forms
@on_event_loop
async def test_a_send_that_waits_for_a_frozen_peer_returns_when_that_is_silent(is_async, tmp_path):
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, pulse=Pulse(0.05, 0.3), options=QUIETLY)
        # This peer's next heartbeat is so far away that it looks frozen.
        peer = await stage.open("HubPeer", hub.endpoint(), "rover", pulse=Pulse(1000, 3000))
        assert await stage.call(hub.receive) == PeerJoined("rover")
        for number in range(10):
            await stage.call(hub.send, "rover", b"%d" % number, bytes(2**20))
        assert await stage.call(hub.receive) == PeerSilent("rover")
        for number in range(10):
            assert (await stage.call(peer.receive))[0] == b"%d" % number


@both_forms
@pytest.mark.parametrize("timeout_s", [None, PATIENCE_S])
@on_event_loop
async def test_a_long_send_warns_and_continues_to_wait(is_async, timeout_s, tmp_path, caplog, monkeypatch):
    assert handles.LONG_SEND_S == 10
    monkeypatch.setattr(handles, "LONG_SEND_S", 0.05)
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE)
        peer = await stage.open("HubPeer", hub.endpoint(), "sensor")
        assert await stage.call(hub.receive) == PeerJoined("sensor")
        await stage.call(hub.send, "sensor", bytes(2**22))
        waiting = stage.background(stage.call(partial(hub.send, "sensor", b"late", timeout_s=timeout_s)))
        await until(lambda: "because 'sensor' has not read" in caplog.text, "the warning is logged")
        assert "options={zmq.SNDHWM: 0}" in caplog.text
        assert not waiting.done()
        await stage.call(peer.receive)
        assert await stage.call(peer.receive) == [b"late"]


@both_forms
@on_event_loop
async def test_sndhwm_lets_a_hub_queue_for_a_peer_that_does_not_read(is_async, tmp_path):
    # By default, ``send`` would wait after 40 of these.
    tasks = [[b"%d" % number, bytes(100_000)] for number in range(200)]
    async with staged(is_async, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE, options={zmq.SNDHWM: 0})
        peer = await stage.open("HubPeer", hub.endpoint(), "worker")
        assert await stage.call(hub.receive) == PeerJoined("worker")
        for task in tasks:
            await stage.call(partial(hub.send, "worker", *task, timeout_s=0))
        assert [await stage.call(peer.receive) for _ in tasks] == tasks


@pytest.mark.parametrize(("count", "size"), [(5000, 10), (200, 100_000), (30, 2**21)])
def test_a_hub_may_send_all_tasks_before_it_collects_the_results(count, size):
    tasks = [[b"%d" % number, bytes(size)] for number in range(count)]

    def work():
        with HubPeer(hub.endpoint(), "worker") as peer:
            for _ in tasks:
                peer.send(*peer.receive(PATIENCE_S), timeout_s=PATIENCE_S)

    with Hub(ANYWHERE) as hub, ThreadPoolExecutor() as threads:
        worker = threads.submit(work)
        assert hub.receive(PATIENCE_S) == PeerJoined("worker")
        for task in tasks:
            hub.send("worker", *task, timeout_s=PATIENCE_S)
        assert [hub.receive(PATIENCE_S).body for _ in tasks] == tasks
        worker.result()


@on_event_loop
async def test_both_sides_may_send_before_they_read(tmp_path):
    messages = [[b"%d" % number] for number in range(3000)]

    async def send_all(send):
        for message in messages:
            await send(*message)

    async with staged(True, tmp_path) as stage:
        hub = await stage.open("Hub", ANYWHERE)
        peer = await stage.open("HubPeer", hub.endpoint(), "worker")
        assert await hub.receive() == PeerJoined("worker")
        await asyncio.gather(send_all(partial(hub.send, "worker")), send_all(peer.send))
        assert [(await hub.receive()).body for _ in messages] == messages
        assert [await peer.receive() for _ in messages] == messages


@pytest.mark.parametrize(("options", "kept"), [({}, 4), ({zmq.RCVHWM: 0}, 10), ({zmq.RCVHWM: 7}, 4)])
def test_only_rcvhwm_0_keeps_the_messages_of_a_fast_dealer(options, kept, monkeypatch):
    monkeypatch.setattr("zmesh.patterns.hub.two_way.MAX_UNREAD_BYTES", 4 * 2**20)
    with (
        zmq.Context() as context,
        Hub("inproc://hub", pulse=CALM, options=options, context=context) as hub,
        raw_socket(zmq.DEALER, connect="inproc://hub", context=context) as dealer,
    ):
        for _ in range(10):
            dealer.send(bytes(2**20))
        with pytest.raises(RequestTimeout):
            hub.wait("nobody", timeout_s=0)
        assert sum(isinstance(event, PeerMessage) for event in iter(partial(hub.receive, 0), None)) == kept
        assert hub.dropped() == 10 - kept


def examples_of_the_page(endpoint):
    page = re.sub(r"tcp://[\d.*]+:5555", endpoint, (ROOT / "docs/patterns/hub.md").read_text(encoding="utf-8"))
    return re.findall(r"^```python\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)


def test_the_first_example_of_the_page_serves_dealer_and_req_sockets():
    endpoint = free_endpoint()
    with ExitStack() as stack:
        stack.callback(end, start(examples_of_the_page(endpoint)[0]))
        for kind in (zmq.DEALER, zmq.REQ):
            socket = stack.enter_context(raw_socket(kind, connect=endpoint))
            socket.send(b"hello")
            assert socket.recv_multipart() == [b"hello"]


def test_the_last_example_of_the_page_sends_to_all_peers_without_waiting_for_a_full_one():
    example = compile(examples_of_the_page("")[-1], "hub.md", "exec")
    with (
        Hub(ANYWHERE, pulse=CALM, options=QUIETLY) as hub,
        HubPeer(hub.endpoint(), "display", pulse=CALM) as display,
        HubPeer(hub.endpoint(), "sensor", pulse=CALM),
    ):
        hub.wait("display", "sensor", timeout_s=PATIENCE_S)
        hub.send("sensor", bytes(2**22))
        for _ in range(3):
            exec(example, {"hub": hub, "status": b"running"})  # noqa: S102  # The example is the project's own.
            assert display.receive(PATIENCE_S) == [b"running"]


@pytest.mark.slow
def test_the_hub_of_the_page_commands_three_robots_and_notices_a_power_loss(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    _, keys, robot, bare, commander, _ = examples_of_the_page(free_endpoint())
    with ExitStack() as stack:

        def run(*arguments):
            process = start(*arguments)
            stack.callback(end, process)
            return process

        def expect(*beginnings):
            missing = list(beginnings)
            while missing:
                line = hub.stdout.readline()
                assert line
                missing = [each for each in missing if not line.startswith(each)]

        assert run(keys).wait() == 0
        rover = run(robot, "rover")
        run(robot, "crane")
        drone = run(bare)
        hub = run(commander)
        expect(*(f"{name} {{'done': 'start'}}" for name in ("rover", "crane", "drone")))
        drone.send_signal(signal.SIGSTOP)
        rover.kill()
        expect("drone is silent", "rover has left")
