"""A hub on real sockets, with its own peers and with bare DEALER sockets."""

from __future__ import annotations

import asyncio
import itertools
import re
import signal
from contextlib import ExitStack
from functools import partial

import pytest
import zmq

from tests.patterns.peers import PATIENCE_MS, ROOT, end, free_endpoint, on_event_loop, start
from tests.patterns.table import ANYWHERE, CALM, PATIENCE_S, staged
from tests.support.real_meshes import until
from zmesh.patterns import (
    Certificate,
    ConfigurationError,
    Hub,
    HubPeer,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerMessage,
    Pulse,
    Refused,
    RequestTimeout,
    UsageError,
)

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
    ],
)
def test_unusable_settings_are_rejected(settings, advice):
    with pytest.raises(ConfigurationError, match=advice):
        HubPeer(free_endpoint(), **settings)


@pytest.mark.slow
def test_the_hub_of_the_page_commands_three_robots_and_notices_a_power_loss(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    page = re.sub(r"tcp://[\d.*]+:5555", free_endpoint(), (ROOT / "docs/patterns/hub.md").read_text(encoding="utf-8"))
    keys, robot, bare, commander = re.findall(r"^```python\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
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
