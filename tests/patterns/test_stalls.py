"""A slow peer keeps its connection, a dead one loses it, and a rejected one connects once it is admitted."""

import asyncio
import os
import shutil
import subprocess
import sys

import pytest
import zmq

from tests.patterns.peers import ROOT, on_event_loop, raw_socket
from tests.patterns.stalled_peers import SCENARIOS
from zmesh import patterns

NFT = shutil.which("nft", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") or "nft"
ANYWHERE = "tcp://127.0.0.1:*"


@pytest.mark.system
@pytest.mark.parametrize("length", ["short", pytest.param("long", marks=pytest.mark.slow)])
def test_slow_peers_stay_connected_and_dead_peers_are_detected(namespaces, length):
    (machine,) = namespaces(1)
    command = [sys.executable, "-m", "tests.patterns.stalled_peers", NFT, length]
    with machine.start(command, stdout=subprocess.PIPE, cwd=ROOT) as process:
        try:
            lines = [process.stdout.readline() for _ in SCENARIOS[length]]
        finally:
            process.kill()
    print(*lines, sep="")
    assert [line for line in lines if not line.startswith("passed")] == []


@pytest.mark.parametrize("kind", ["plain", "snail", "asyncio", "espresso"])
@on_event_loop
async def test_a_rejected_subscriber_connects_once_its_key_is_admitted(kind):
    server = patterns.Certificate.generate()
    viewer = patterns.Certificate.generate()
    options = viewer.client_options(server.public)

    async def receive(endpoint):
        if kind == "asyncio":
            async with patterns.AsyncPlainSubscriber(endpoint, options=options) as subscriber:
                return await asyncio.wait_for(subscriber.receive(), 20)
        if kind == "plain":
            with patterns.PlainSubscriber(endpoint, options=options) as subscriber:
                return await asyncio.to_thread(subscriber.receive, 20)
        if kind == "snail":
            with patterns.SnailSubscriber(endpoint, max_delay_s=60, options=options) as subscriber:
                return await asyncio.to_thread(subscriber.next, 20)
        async with patterns.AsyncEspressoProxy(endpoint, ANYWHERE, ANYWHERE, publisher_options=options) as proxy:
            with raw_socket(zmq.SUB, connect=proxy.endpoint("subscribers")) as subscriber:
                subscriber.subscribe(b"")
                return await asyncio.to_thread(subscriber.recv_multipart)

    with (
        zmq.Context() as context,
        patterns.IronhouseDoor(context, {}) as door,
        patterns.SnailPublisher(ANYWHERE, options=server.ironhouse_options(), context=context) as publisher,
    ):
        receiving = asyncio.create_task(receive(publisher.endpoint()))
        while not receiving.done():
            if len(door.refusals()) >= 2:
                door.allow(viewer.public, "viewer")
            publisher.publish(b"topic", b"value")
            await asyncio.wait([receiving], timeout=0.05)
        assert receiving.result()[-1] == b"value"
