"""Clone: the protocol of 12/CHP, and copies that agree again after servers were killed and clients cut off."""

from __future__ import annotations

import asyncio
import os
import random
import select
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from typing import Any, ClassVar

import pytest
import zmq

from tests.patterns.cable import cable
from tests.patterns.peers import PATIENCE_MS, end, free_endpoint_of_four, raw_socket, start
from tests.patterns.simulated import PatternProcess, seeds
from tests.support.census import blocks_kept_by
from zmesh.errors import RequestTimeout, UsageError
from zmesh.patterns import AsyncCloneClient, AsyncCloneServer, Changed, CloneClient, CloneServer, Pulse
from zmesh.patterns.binary_star import (
    OWN_STATUS,
    PEER_STATUS,
    BinaryStarMachine,
    BinaryStarState,
    ServerStatus,
    encode_status,
)
from zmesh.patterns.clone.client_machine import CloneClientMachine, CloneClientState
from zmesh.patterns.clone.messages import (
    CHANGES,
    SNAPSHOTS,
    UPDATES,
    Update,
    change_socket,
    decode_lifetime,
    decode_update,
    encode_update,
    update_socket,
)
from zmesh.patterns.clone.server_machine import SNAPSHOT_PAGE, ClonePairMachine, CloneServerMachine
from zmesh.patterns.machine.protocol import BACKLOG_BYTES, DeliverItem, Effect, ReopenSocket, ReportError, SendMessage
from zmesh.testing import Host, World, between

ME = b"0123456789abcdef"
ID = b"fedcba9876543210"
NONE, ONE, TWO = b"\0" * 8, b"\0" * 7 + b"\1", b"\0" * 7 + b"\2"
FAST = Pulse(heartbeat_s=0.1, silence_s=1.0)


def port_after(endpoint: str, steps: int) -> str:
    host, _, port = endpoint.rpartition(":")
    return f"{host}:{int(port) + steps}"


# -- the machines ------------------------------------------------------------------------------------------------------


def test_the_frames_of_a_server() -> None:
    served = CloneServerMachine()
    served.start(0.0)
    assert served.receive(0.0, CHANGES, [b"/a/x", NONE, ID, b"ttl=5\n", b"1"]) == [
        SendMessage(UPDATES, [b"/a/x", ONE, ID, b"ttl=5\n", b"1"])
    ]
    assert served.receive(0.1, CHANGES, [b"/b/y", NONE, b"", b"", b"2"]) == [
        SendMessage(UPDATES, [b"/b/y", TWO, b"", b"", b"2"])
    ]
    assert served.receive(0.2, SNAPSHOTS, [b"C", b"ICANHAZ?", b"/a/"]) == [
        SendMessage(SNAPSHOTS, [b"C", b"/a/x", TWO, b"", b"", b"1"]),
        SendMessage(SNAPSHOTS, [b"C", b"KTHXBAI", TWO, b"", b"", b"/a/"]),
    ]
    assert served.handle_timeout(1.1) == [SendMessage(UPDATES, [b"HUGZ", NONE, b"", b"", b""])]
    gone = [b"/a/x", b"\0" * 7 + b"\3", b"", b"", b""]
    assert served.handle_timeout(5.0)[0] == SendMessage(UPDATES, gone)


def test_a_replaced_value_with_a_lifetime_keeps_no_memory() -> None:
    served = CloneServerMachine()
    assert blocks_kept_by(lambda now: served.receive(now, CHANGES, [b"k", NONE, b"", b"ttl=9000\n", b"1"])) < 500


def test_a_repeated_change_is_made_once() -> None:
    served = CloneServerMachine()
    served.receive(0.0, CHANGES, [b"k", NONE, ID, b"", b"1"])
    served.receive(0.0, CHANGES, [b"k", NONE, ME, b"", b"2"])
    assert served.receive(0.0, CHANGES, [b"k", NONE, ID, b"", b"1"]) == [
        SendMessage(UPDATES, [b"k", b"\0" * 7 + b"\3", ID, b"", b"2"])
    ]


def test_a_server_drops_keys_beyond_its_limit() -> None:
    served = CloneServerMachine(max_keys=1)
    assert len(served.receive(0.0, CHANGES, encode_update(Update(b"a", value=b"1")))) == 1
    assert served.receive(0.0, CHANGES, encode_update(Update(b"b", value=b"1"))) == []
    assert len(served.receive(0.0, CHANGES, encode_update(Update(b"a", value=b"2")))) == 1
    assert served.dropped == served.losses.total == 1


def test_a_long_snapshot_is_sent_in_pages_and_is_consistent() -> None:
    served = CloneServerMachine()
    served.start(0.0)
    for number in range(2 * SNAPSHOT_PAGE):
        served.receive(0.0, CHANGES, encode_update(Update(b"%d" % number, value=b"old")))
    given = served.receive(0.0, SNAPSHOTS, [b"C", b"ICANHAZ?", b""])
    served.receive(0.0, SNAPSHOTS, [b"gone", b"ICANHAZ?", b""])
    served.unsent(0.0, SNAPSHOTS, [b"gone"])
    served.receive(0.0, CHANGES, encode_update(Update(b"%d" % (2 * SNAPSHOT_PAGE - 1), value=b"new")))
    while served.next_deadline() == 0.0:
        given += served.handle_timeout(0.0)
    told = [effect.frames for effect in given if isinstance(effect, SendMessage) and effect.socket == SNAPSHOTS]
    assert ({frames[0] for frames in told}, len(told)) == ({b"C"}, 2 * SNAPSHOT_PAGE + 1)
    assert ({frames[5] for frames in told[:-1]}, told[-1][1]) == ({b"old"}, b"KTHXBAI")


def test_lifetimes_of_other_programs_are_understood() -> None:
    said = [b"", b"ttl=5\n", b"x=1\nttl=0.5", b"ttl=\n", b"ttl=nan\n", b"ttl=-1\n", b"\xff"]
    assert [decode_lifetime(properties) for properties in said] == [None, 5.0, 0.5, None, None, None, None]


def following(copy: CloneClientMachine, *told: Update, number: int = 0) -> None:
    """Give the client a snapshot."""
    for update in (*told, Update(b"KTHXBAI", number)):
        copy.receive(0.0, "snapshots 0", encode_update(update))
    assert copy.state is CloneClientState.FOLLOWING


def test_a_client_applies_updates_that_are_newer_than_the_snapshot() -> None:
    copy = CloneClientMachine(2, ME, b"/a/", random=Random(1))
    assert copy.start(0.0) == [SendMessage("snapshots 0", [b"ICANHAZ?", b"/a/"])]
    copy.receive(0.0, "updates 0", encode_update(Update(b"/a/x", 7, value=b"old")))
    copy.receive(0.0, "updates 0", encode_update(Update(b"/a/y", 9, value=b"new")))
    following(copy, Update(b"/a/x", 8, value=b"told"), number=8)
    assert copy.values == {b"/a/x": b"told", b"/a/y": b"new"}
    copy.receive(0.1, "updates 0", encode_update(Update(b"/a/x", 10)))
    assert (copy.values, list(copy.changed)) == ({b"/a/y": b"new"}, [b"/a/x", b"/a/y"])


def test_a_client_changes_a_silent_server_and_reloads_when_an_update_is_missing() -> None:
    copy = CloneClientMachine(2, ME, random=Random(1))
    copy.start(0.0)
    assert copy.handle_timeout(1.0) == [SendMessage("snapshots 0", [b"ICANHAZ?", b""])]
    asked = SendMessage("snapshots 1", [b"ICANHAZ?", b""])
    assert copy.handle_timeout(3.0) == [ReopenSocket("updates 0"), ReopenSocket("snapshots 0"), asked]
    copy.receive(3.0, "snapshots 1", encode_update(Update(b"KTHXBAI", 5)))
    copy.receive(5.0, "updates 1", encode_update(Update(b"k", 6, value=b"1")))
    assert copy.receive(5.0, "updates 1", encode_update(Update(b"k", 8, value=b"3"))) == [
        ReopenSocket("snapshots 1"),
        asked,
    ]
    copy.receive(5.1, "snapshots 1", encode_update(Update(b"KTHXBAI", 7)))
    assert copy.values == {b"k": b"3"}


@pytest.mark.parametrize("is_loading", [False, True])
def test_a_gap_soon_after_a_snapshot_request_is_repaired_one_heartbeat_later(is_loading) -> None:
    client = CloneClientMachine(1, ME, random=Random(1))
    client.start(0.0)
    messages = [("snapshots 0", Update(b"KTHXBAI", 5)), ("updates 0", Update(b"k", 7, value=b"1"))]
    for socket, update in reversed(messages) if is_loading else messages:
        client.receive(0.1, socket, encode_update(update))
    assert client.next_deadline() == 1.0
    assert SendMessage("snapshots 0", [b"ICANHAZ?", b""]) in client.handle_timeout(1.0)


def test_a_busy_server_sends_heartbeats_for_the_clients_of_quiet_subtrees() -> None:
    server = CloneServerMachine()
    server.start(0.0)
    server.handle_timeout(0.0)
    server.receive(0.9, CHANGES, encode_update(Update(b"/busy/k", value=b"1")))
    assert server.handle_timeout(1.0) == [SendMessage(UPDATES, encode_update(Update(b"HUGZ")))]


def test_a_client_reloads_when_its_subscription_comes_into_force() -> None:
    copy = CloneClientMachine(1, ME, random=Random(1))
    copy.start(0.0)
    following(copy)
    assert copy.receive(0.1, "updates 0", encode_update(Update(b"\xff" + ID))) == []
    assert len(copy.receive(0.1, "updates 0", encode_update(Update(b"\xff" + ME)))) == 2


def test_a_change_is_repeated_until_it_is_confirmed_or_times_out() -> None:
    copy = CloneClientMachine(1, ME, random=Random(1), timeout_s=5.0)
    copy.start(0.0)
    following(copy)
    sent = SendMessage("changes 0", [b"k", NONE, ID, b"", b"1"])
    assert copy.change(0.0, 7, Update(b"k", 0, ID, b"", b"1")) == [sent]
    assert copy.handle_timeout(1.0) == [sent]
    heard = copy.receive(1.1, "updates 0", [b"k", ONE, ID, b"", b"1"])
    assert heard == [DeliverItem(True), DeliverItem(True, 7)]
    copy.change(1.2, 8, Update(b"k", 0, ID, b"", b"2"))
    failed = [effect for effect in copy.handle_timeout(6.2) if isinstance(effect, ReportError)]
    assert [(type(one.error), one.call_id) for one in failed] == [(RequestTimeout, 8)]
    for key in (b"", b"HUGZ", b"\xffx"):
        with pytest.raises(UsageError, match="cannot be a key"):
            copy.change(7.0, 9, Update(key, 0, ID))


def test_open_changes_are_sent_as_soon_as_a_server_listens_for_them() -> None:
    copy = CloneClientMachine(1, ME, random=Random(1))
    copy.start(0.0)
    sent = [copy.change(0.0, call_id, Update(b"k%d" % call_id, 0, ID[call_id:], b"", b"1"))[0] for call_id in (1, 2)]
    assert copy.receive(0.1, "changes 0", [b"\1"]) == sent  # those before the connection were lost


def test_several_keys_that_end_together_are_all_deleted() -> None:
    served = CloneServerMachine()
    served.start(0.0)
    for key in (b"a", b"b"):
        served.receive(0.0, CHANGES, [key, NONE, b"", b"ttl=5\n", b"1"])
    served.handle_timeout(5.0)
    assert served.values == {}


def test_a_passive_server_only_takes_over_with_a_complete_copy() -> None:
    star = BinaryStarMachine(is_primary=False, started_at_ms=0)
    pair = ClonePairMachine(CloneServerMachine(), star, CloneClientMachine(1, ME, random=Random(1), is_standby=True))
    pair.start(0.0)
    pair.receive(0.1, PEER_STATUS, encode_status(ServerStatus(BinaryStarState.ACTIVE, 10, 10, 0)))
    wanted = [b"C", b"ICANHAZ?", b""]
    for now in (1.1, 2.1, 3.1, 4.1):
        pair.handle_timeout(now)
    assert pair.receive(4.2, SNAPSHOTS, wanted) == []
    for update in (Update(b"k", 3, b"", b"ttl=9\n", b"v"), Update(b"KTHXBAI", 3)):
        pair.receive(4.3, "snapshots 0", encode_update(update))
    assert (
        pair.receive(4.4, SNAPSHOTS, [*wanted, b"properties"]) == []
    )  # a request of the peer is no reason to take over
    given = pair.receive(4.5, SNAPSHOTS, wanted)
    assert star.state is BinaryStarState.ACTIVE
    given = [effect.frames[1] for effect in given if isinstance(effect, SendMessage) and effect.socket == SNAPSHOTS]
    assert given == [b"k", b"KTHXBAI"]
    for now in range(5, 14):
        pair.handle_timeout(float(now))
    deleted = pair.handle_timeout(13.5) + pair.receive(13.6, SNAPSHOTS, wanted)
    assert [effect.frames[1] for effect in deleted if effect.socket == SNAPSHOTS] == [b"KTHXBAI"]


def _pair(is_primary: bool, holds_data: bool, now: float) -> ClonePairMachine:
    star = BinaryStarMachine(is_primary=is_primary, started_at_ms=int(now * 1000), holds_data=holds_data)
    return ClonePairMachine(CloneServerMachine(), star, CloneClientMachine(1, ME, random=Random(1), is_standby=True))


def _after_failover(messages: list[tuple[float, str, Update]]) -> ClonePairMachine:
    passive = _pair(False, True, 0.0)
    passive.start(0.0)
    passive.receive(0.0, PEER_STATUS, encode_status(ServerStatus(BinaryStarState.ACTIVE, 10, 10, 0)))
    for now, socket, update in [(0.0, "snapshots 0", Update(b"KTHXBAI")), *messages]:
        passive.receive(now, socket, encode_update(update))
    for now in (2.0, 3.0, 4.0):
        passive.handle_timeout(now)
    passive.receive(4.5, SNAPSHOTS, [b"C", b"ICANHAZ?", b""])
    return passive


WRITE = (0.1, CHANGES, Update(b"k", 0, ID, b"", b"mine"))
PUBLISHED = (0.1, "updates 0", Update(b"k", 1, ID, b"", b"mine"))
OVERWRITTEN = (0.1, "updates 0", Update(b"k", 2, ME, b"", b"newer"))
RELOADED = [
    (0.2, "updates 0", Update(b"\xff" + ME)),
    (0.2, "snapshots 0", Update(b"k", 2, value=b"newer")),
    (0.2, "snapshots 0", Update(b"KTHXBAI", 2)),
]


@pytest.mark.parametrize(
    ("messages", "value"),
    [
        pytest.param([WRITE], b"mine", id="unpublished"),
        pytest.param([WRITE, (0.2, "updates 0", Update(b"HUGZ"))], b"mine", id="just before the crash"),
        pytest.param([WRITE, PUBLISHED, OVERWRITTEN], b"newer", id="published"),
        pytest.param([PUBLISHED, OVERWRITTEN, WRITE], b"newer", id="published first"),
        pytest.param([WRITE, OVERWRITTEN, (1.5, "updates 0", Update(b"HUGZ"))], b"newer", id="update missed"),
        pytest.param([WRITE, *RELOADED], b"newer", id="in a snapshot"),
    ],
)
def test_a_server_that_takes_over_applies_only_unpublished_writes(messages, value):
    assert _after_failover(messages).server.values == {b"k": value}


@pytest.mark.parametrize(("size_bytes", "kept"), [(1, 10_000), (BACKLOG_BYTES // 4, 3)])
def test_a_passive_server_drops_the_oldest_writes_beyond_its_limits(size_bytes, kept):
    keys = [b"%016d" % number for number in range(kept + 1)]
    writes = [(0.1, CHANGES, Update(key, 0, key, b"", bytes(size_bytes))) for key in keys]
    taken_over = _after_failover(writes)
    assert list(taken_over.server.values) == keys[1:]
    assert taken_over.losses.total == 1
    # If the active server is heard again, it has got the dropped write itself.
    assert _after_failover([*writes, (0.2, "updates 0", Update(b"HUGZ"))]).losses.total == 0


def _exchange_statuses(one: ClonePairMachine, other: ClonePairMachine, now: float) -> None:
    """Both send their status, and their answers, until they have nothing more to say. No snapshot arrives."""
    said = [(to, effect) for by, to in ((one, other), (other, one)) for effect in by.receive(now, OWN_STATUS, [b"\1"])]
    for to, effect in said:
        if isinstance(effect, SendMessage) and effect.socket == OWN_STATUS:
            said += [(other if to is one else one, answer) for answer in to.receive(now, PEER_STATUS, effect.frames)]


@pytest.mark.parametrize("holds_data", [True, False], ids=["with its claim", "without"])
@pytest.mark.parametrize("peer", ["passive", "restarted"])
def test_a_suspended_server_does_not_give_way_to_a_peer_without_the_map(peer: str, holds_data: bool) -> None:
    holder = _pair(False, holds_data, 0.0)
    holder.start(0.0)
    for now in (1.0, 2.0, 3.0):
        holder.handle_timeout(now)
    holder.receive(3.5, SNAPSHOTS, [b"C", b"ICANHAZ?", b""])
    holder.receive(3.5, CHANGES, [b"k", NONE, b"", b"", b"v"])
    empty = _pair(True, holds_data, 4.0)
    empty.start(4.0)
    if peer == "passive":
        _exchange_statuses(holder, empty, 4.0)
        assert empty.star.state is BinaryStarState.PASSIVE

    for now in (10.0, 10.1, 10.2):  # both were suspended
        _exchange_statuses(holder, empty, now)
    (active,) = (each for each in (holder, empty) if each.is_active)
    assert active.server.values == ({b"k": b"v"} if holds_data else {})


def _takes_over(server, now, value):
    """The server runs alone from ``now`` on, and a client sets a key there."""
    for seconds in (0, 1, 2, 3):
        server.handle_timeout(now + seconds)
    server.receive(now + 3.5, SNAPSHOTS, [b"C", b"ICANHAZ?", b""])
    server.receive(now + 3.5, CHANGES, [b"k", NONE, b"", b"", value])
    assert server.is_active


@pytest.mark.parametrize("is_primary_last", [True, False])
@pytest.mark.parametrize("does_last_speak_first", [True, False])
def test_of_two_suspended_servers_the_one_that_was_active_last_wins(is_primary_last, does_last_speak_first):
    first, last = _pair(not is_primary_last, True, 0.0), _pair(is_primary_last, True, 10.0)
    first.start(0.0)
    _takes_over(first, 0.0, b"old")
    last.start(10.0)
    _takes_over(last, 10.0, b"new")
    for now in (30.0, 30.1, 30.2):
        _exchange_statuses(*((last, first) if does_last_speak_first else (first, last)), now)
    assert (first.is_active, last.is_active, last.server.values) == (False, True, {b"k": b"new"})


# -- against sockets that know only the specification ------------------------------------------------------------------


@contextmanager
def serving(endpoint: str, **settings: Any) -> Iterator[None]:
    with CloneServer(endpoint, **settings) as server:
        thread = threading.Thread(target=server.run)
        thread.start()
        try:
            yield
        finally:
            server.stop()
            thread.join()


def test_a_client_that_only_knows_the_specification_is_served() -> None:
    endpoint = free_endpoint_of_four()
    with (
        serving(endpoint, pulse=FAST),
        raw_socket(zmq.DEALER, connect=endpoint) as snapshot,
        raw_socket(zmq.SUB, connect=port_after(endpoint, 1)) as subscriber,
        raw_socket(zmq.PUB, connect=port_after(endpoint, 2)) as publisher,
    ):
        subscriber.subscribe(b"")
        assert subscriber.recv_multipart() == [b"HUGZ", NONE, b"", b"", b""]
        frames = [b"HUGZ"]
        while frames[0] == b"HUGZ":  # the first changes may leave before the server has subscribed
            publisher.send_multipart([b"/a/x", NONE, ID, b"", b"1"])
            frames = subscriber.recv_multipart()
        assert frames == [b"/a/x", ONE, ID, b"", b"1"]
        snapshot.send_multipart([b"ICANHAZ?", b"/a/"])
        key, number, *rest = snapshot.recv_multipart()
        assert (key, rest) == (b"/a/x", [b"", b"", b"1"])
        assert snapshot.recv_multipart() == [b"KTHXBAI", number, b"", b"", b"/a/"]


def test_a_server_that_only_knows_the_specification_is_understood() -> None:
    endpoint = free_endpoint_of_four()

    async def play(snapshots: Any, publisher: Any, collector: Any) -> None:
        async with AsyncCloneClient([endpoint], pulse=Pulse(silence_s=60.0), timeout_s=20.0) as client:
            getting = asyncio.create_task(client.get(b"k"))
            routing_id, *wanted = await asyncio.to_thread(snapshots.recv_multipart)
            assert wanted == [b"ICANHAZ?", b""]
            snapshots.send_multipart([routing_id, b"k", ONE, b"", b"", b"v"])
            snapshots.send_multipart([routing_id, b"KTHXBAI", ONE, b"", b"", b""])
            assert await getting == b"v"
            setting = asyncio.create_task(client.set(b"k", b"w", lifetime_s=30))
            key, _, uuid, properties, value = await asyncio.to_thread(collector.recv_multipart)
            assert (key, len(uuid), properties, value) == (b"k", 16, b"ttl=30\n", b"w")
            while await asyncio.to_thread(publisher.recv) != b"\1":
                """Wait until the client has subscribed to all keys."""
            publisher.send_multipart([key, TWO, uuid, properties, value])
            await setting
            assert await client.items() == {b"k": b"w"}

    with (
        raw_socket(zmq.ROUTER, bind=endpoint) as snapshots,
        raw_socket(zmq.XPUB, bind=port_after(endpoint, 1)) as publisher,
        raw_socket(zmq.SUB, bind=port_after(endpoint, 2)) as collector,
    ):
        collector.subscribe(b"")
        asyncio.run(play(snapshots, publisher, collector))


# -- on sockets of ours, and the failure story -------------------------------------------------------------------------


def test_clients_share_a_map_and_receive_changes() -> None:
    async def main() -> None:
        endpoint = free_endpoint_of_four()
        async with (
            AsyncCloneServer(endpoint, pulse=FAST),
            AsyncCloneClient([endpoint], timeout_s=20.0) as ann,
            AsyncCloneClient([endpoint], b"/fish/", timeout_s=20.0) as bob,
        ):
            assert await bob.items() == {}
            await ann.set(b"/ready", b"")  # changes that are sent before all connections are up may be reordered
            await asyncio.gather(*(ann.set(b"/fish/%d" % number, b"x") for number in range(100)))
            await ann.set(b"/bird", b"y")
            seen = [await bob.receive() for _ in range(100)]
            assert seen == [Changed(b"/fish/%d" % number, b"x") for number in range(100)]
            await bob.set(b"/fish/0", b"z", lifetime_s=600.0)
            assert await bob.receive() == Changed(b"/fish/0", b"z")
            await bob.set(b"/fish/0", b"z", lifetime_s=0.05)
            assert await bob.receive() == Changed(b"/fish/0", None)
            await ann.delete(b"/bird")
            assert await ann.get(b"/bird") is None

    asyncio.run(main())


def test_a_blocking_client() -> None:
    endpoint = free_endpoint_of_four()
    with serving(endpoint, pulse=FAST), CloneClient([endpoint], timeout_s=20.0) as client:
        assert client.get(b"k") is None
        client.set(b"k", b"1")
        assert (client.get(b"k"), client.items()) == (b"1", {b"k": b"1"})
        assert client.receive() == Changed(b"k", b"1")
        client.delete(b"k")
        assert client.receive() == Changed(b"k", None)
        assert client.receive(0.01) is None
    with CloneClient([endpoint], timeout_s=0.1) as client, pytest.raises(RequestTimeout, match="no server"):
        client.get(b"k")


def test_each_task_and_thread_that_shares_a_client_gets_a_change() -> None:
    """Several keys come at once, with the snapshot."""
    endpoint = free_endpoint_of_four()
    expected = {Changed(key, b"1") for key in (b"a", b"b")}

    async def main() -> None:
        async with AsyncCloneServer(endpoint, pulse=FAST), AsyncCloneClient(endpoint, pulse=FAST) as writer:
            for change in expected:
                await writer.set(change.key, b"1")
            async with AsyncCloneClient(endpoint, pulse=FAST) as shared:
                assert set(await asyncio.wait_for(asyncio.gather(shared.receive(), shared.receive()), 20.0)) == expected
            with ThreadPoolExecutor(2) as threads:
                client = await asyncio.to_thread(CloneClient, endpoint, pulse=FAST)
                changes = [threads.submit(client.receive, 20.0) for _ in expected]
                assert set(await asyncio.gather(*map(asyncio.wrap_future, changes))) == expected
                client.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_client_that_was_disconnected_catches_up() -> None:
    async def main() -> None:
        near, far = free_endpoint_of_four(), free_endpoint_of_four()
        ports = [(int(near.split(":")[2]) + steps, int(far.split(":")[2]) + steps) for steps in range(3)]
        pulse = Pulse(heartbeat_s=0.05, silence_s=0.2)
        async with (
            cable(ports) as between,
            AsyncCloneServer(far, pulse=pulse),
            AsyncCloneClient([far], timeout_s=20.0) as ann,
            AsyncCloneClient([near], pulse=pulse, timeout_s=60.0) as bob,
        ):
            await ann.set(b"old", b"1")
            while await bob.items() != {b"old": b"1"}:
                await bob.receive()
            between.cut()
            setting = asyncio.create_task(bob.set(b"bob", b"3"))
            await ann.delete(b"old")
            await ann.set(b"new", b"2")
            async with AsyncCloneClient([near], timeout_s=2.0) as late:
                with pytest.raises(RequestTimeout, match="no server"):
                    await late.get(b"new")
            assert await bob.items() == {b"old": b"1"}
            between.repair()
            await setting
            assert await bob.items() == {b"new": b"2", b"bob": b"3"}
            while await ann.items() != await bob.items():
                await ann.receive()

    asyncio.run(main())


SERVER = """
import sys
from zmesh.patterns import CloneServer, Pulse
with CloneServer(sys.argv[1], peer=sys.argv[2], is_primary=sys.argv[3] == "1", pulse=Pulse(0.1, 1.0)) as server:
    pair = server._driver._machine
    said = None
    while True:
        server.run(for_s=0.02)
        copied = len(pair.client.values) if pair.client.is_complete and not pair.is_active else None
        if copied != said:
            said = copied
            print(copied, flush=True)
"""


def _passive_with(keys: int, servers: list[subprocess.Popen[str]]) -> int:
    """Wait until a server is passive and has copied so many keys. It is the primary if that has started late."""
    said = {server.stdout.fileno(): b"\n" for server in servers if server.stdout is not None}
    while True:
        pipes, _, _ = select.select(list(said), [], [], 3 * PATIENCE_MS / 1000)
        assert pipes, "no server has a complete copy"
        for pipe in pipes:
            more = os.read(pipe, 65536)
            assert more, "a server has ended"
            said[pipe] += more
            if said[pipe].endswith(b"\n%d\n" % keys):
                return list(said).index(pipe)


@pytest.mark.slow
def test_the_map_survives_when_the_two_servers_are_killed_in_turn() -> None:
    endpoints = [free_endpoint_of_four() for _ in range(2)]

    def launch(index: int) -> subprocess.Popen[str]:
        return start(SERVER, endpoints[index], endpoints[1 - index], "10"[index])

    servers = [launch(0), launch(1)]
    wanted: dict[bytes, bytes] = {}
    try:
        with CloneClient(endpoints, pulse=FAST, timeout_s=30.0) as client:
            for life in range(4):
                for number in range(10):
                    wanted[b"%d/%d" % (life, number)] = b"x"
                    client.set(b"%d/%d" % (life, number), b"x")
                active = 1 - _passive_with(len(wanted), servers)
                end(servers[active])
                client.set(b"%d" % life, b"y")
                wanted[b"%d" % life] = b"y"
                assert client.items() == wanted
                servers[active] = launch(active)
    finally:
        for process in servers:
            end(process)


# -- in the simulator --------------------------------------------------------------------------------------------------


SERVERS, CLIENTS = ("n0", "n1"), ("c0", "c1")
SEEDS = 15  # the simulation must notice a missing rule within so many


class ServerProcess(PatternProcess):
    def __init__(self, host: Host) -> None:
        number = SERVERS.index(host.name)
        other = SERVERS[1 - number]
        star = BinaryStarMachine(is_primary=number == 0, started_at_ms=host.wall_ms, holds_data=True)
        copy = CloneClientMachine(1, host.name.encode().ljust(16), random=host.random("copy"), is_standby=True)
        heard = [*((name, f"updates {number}") for name in CLIENTS), (other, "updates 0")]
        super().__init__(
            host,
            ClonePairMachine(CloneServerMachine(), star, copy),
            {"snapshots 0": (other, SNAPSHOTS)},
            {UPDATES: heard, OWN_STATUS: [(other, PEER_STATUS)]},
        )


class ClientProcess(PatternProcess):
    """Sets its own keys to rising numbers."""

    copy_class: ClassVar[type[CloneClientMachine]] = CloneClientMachine

    def __init__(self, host: Host) -> None:
        numbered = list(enumerate(SERVERS))
        super().__init__(
            host,
            self.copy_class(
                2, host.name.encode().ljust(16), random=host.random("copy"), timeout_s=20.0, refresh_s=1000.0
            ),
            {f"snapshots {number}": (name, SNAPSHOTS) for number, name in numbered},
            {f"changes {number}": [(name, CHANGES)] for number, name in numbered},
        )
        self.confirmed: dict[bytes, bytes] = {}
        self.count = 0

    def start(self, now: float) -> None:
        super().start(now)
        self._set(self.host.random("keys"))

    def _set(self, chance: random.Random) -> None:
        self.count += 1
        key = f"{self.host.name}/{chance.randrange(1000)}".encode()
        value = b"" if chance.random() < 0.2 else b"%d" % self.count
        update = Update(key, 0, f"{self.host.name}{self.count}".encode().ljust(16), b"", value)

        def settled(outcome: Any) -> None:
            if isinstance(outcome, DeliverItem):
                self.confirmed[key] = value
            elif not isinstance(outcome.error, RequestTimeout):
                self.host.world.fail(self.host, f"{outcome}")
            self.host.after(0.1, self._set, chance)

        self.ask(lambda now, call_id: self.machine.change(now, call_id, update), settled)


def _disturb(world: World, chance: random.Random, may_end: bool) -> None:
    length_s = chance.uniform(0.1, 8.0)
    what = chance.choice(("kill", "pause", "cut")) if may_end else "cut"
    if what == "cut":
        cut = between((chance.choice(CLIENTS),), SERVERS)
        world.network.apply(*cut)
        world.run_for(length_s)
        world.network.lift(*cut)
        return
    host = world.hosts[chance.choice(SERVERS)]
    if what == "pause":
        host.pause_for(length_s)
        world.run_for(length_s)
    else:
        host.kill()
        world.run_for(length_s)
        host.start()


def simulate(
    seed: int,
    *,
    may_end: bool,
    copy: type[CloneClientMachine] = CloneClientMachine,
    pair: type[ClonePairMachine] = ClonePairMachine,
) -> None:
    """Cause faults, then stop all changes, and check that all copies are equal."""
    world = World(seed)
    client = type("Client", (ClientProcess,), {"copy_class": copy})
    hosts = [*(world.add(name, ServerProcess) for name in SERVERS), *(world.add(name, client) for name in CLIENTS)]
    for host in hosts:
        host.start()
    chance = world.random("faults")
    for _ in range(10):
        world.run_for(chance.uniform(1.0, 10.0))
        _disturb(world, chance, may_end)
    world.run_for(20.0)
    pairs: list[Any] = [host.process.machine for host in hosts[:2]]
    clients: list[Any] = [host.process for host in hosts[2:]]
    counts = [one.count for one in clients]
    world.run_for(5.0)
    assert all(one.count > count + 10 for one, count in zip(clients, counts, strict=True)), "changes are not made"
    for one in clients:
        one._set = lambda chance: None
    world.run_for(5.0)
    serving = [one for one in pairs if one.is_active]
    copies = [one.machine.values for one in clients]
    copies += [one.client.values for one in pairs if not one.is_active]
    confirmed = {key: value for one in clients for key, value in one.confirmed.items()}
    world.close()
    assert len(serving) == 1
    values = serving[0].server.values
    assert all(one == values for one in copies), "copies differ"
    if not may_end:
        assert values == {key: value for key, value in confirmed.items() if value}, "a change is lost"


@pytest.mark.sweep
@pytest.mark.computes
@pytest.mark.parametrize("seed", seeds(SEEDS, quick=3))
def test_all_copies_are_equal_after_the_faults(seed: int) -> None:
    simulate(seed, may_end=True)


@pytest.mark.sweep
@pytest.mark.computes
@pytest.mark.parametrize("seed", seeds(5, quick=2))
def test_no_confirmed_change_is_lost_while_the_servers_run(seed: int) -> None:
    simulate(seed, may_end=False)


class MissesNumbers(CloneClientMachine):
    """Ignores missing numbers."""

    def receive(self, now: float, socket: str, frames: Any) -> list[Effect[bool]]:
        update = decode_update(frames)
        if update is not None and self.state is CloneClientState.FOLLOWING:
            self.number = max(self.number, update.number - 1)
        return super().receive(now, socket, frames)


class StaysWithOne(CloneClientMachine):
    """Knows the first server only."""

    def __init__(self, servers: int, *arguments: Any, **settings: Any) -> None:
        super().__init__(1, *arguments, **settings)


@pytest.mark.ablation
@pytest.mark.computes
@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "complaint"),
    [
        ({"copy": MissesNumbers, "may_end": False}, "copies differ"),
        ({"copy": StaysWithOne, "may_end": True}, "changes are not made"),
    ],
    ids=["missing numbers", "one server"],
)
def test_the_simulation_notices_when_a_rule_is_missing(settings: dict[str, Any], complaint: str) -> None:
    def fails(seed: int) -> bool:
        try:
            simulate(seed, **settings)
        except Exception as failure:  # noqa: BLE001 - whatever the simulation finds
            return complaint in str(failure)
        return False

    assert any(fails(seed) for seed in range(SEEDS))


def test_the_subscription_of_the_other_server_is_no_invalid_message() -> None:
    client = CloneClientMachine(2, ME, random=Random(1))
    client.start(0.0)
    assert client.receive(0.0, change_socket(1), [b"\x01"]) == []
    assert client.refused == 0
    client.receive(0.0, update_socket(1), [b"\x01"])
    assert client.refused == 1
