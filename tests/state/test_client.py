"""Commands find the member that leads, and are not sent after one that has just been lost."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import aclosing

import pytest

from tests.support.real_meshes import PATIENCE_S, in_loop
from zmesh.errors import MinorityPartition
from zmesh.state.protocol.kv_codec import (
    CancelWatch,
    CommandResults,
    KeyEvents,
    NotLeader,
    SubmitCommands,
    WatchBroken,
    WatchKeys,
)
from zmesh.state.protocol.kv_store import Get, KeyValue, KeyValueStore, Put, Txn
from zmesh.state.strong.client import requests as module
from zmesh.state.strong.client.requests import GroupRequests, MemberRequest
from zmesh.state.strong.client.watches import WatchClient
from zmesh.state.strong.server import WatchServer
from zmesh.state.strong.store import ChangesGone


async def _asked_when_the_leader_is_lost(answers: int) -> list[str]:
    """Whom a command is sent to. ``a`` leads, and is lost; ``b`` and ``c`` believe in it for some answers more."""
    asked: list[str] = []
    loop = asyncio.get_running_loop()
    ticks = itertools.count()

    def send(node_id: str, message: MemberRequest) -> None:
        assert isinstance(message, SubmitCommands)
        asked.append(node_id)
        if node_id == "a" and len(asked) > 1:
            request.future.set_exception(TimeoutError("it waits for the dead"))
            return
        knows = node_id == "a" or len(asked) > answers + 1
        answer = (
            CommandResults(message.request_id, [b"done"])
            if knows
            else NotLeader(message.request_id, "a", ["a", "b", "c"])
        )
        loop.call_soon(requests.receive, node_id, answer)

    # Time goes by with each reading of the clock, a hundredth of a second in a thousand of them.
    requests = GroupRequests(loop, lambda: next(ticks) * 1e-5, send, lambda: ["c", "a", "b"], lambda _: ())
    for _ in range(2):
        request = requests.submit(SubmitCommands, b"command", requests.timeouts.deadline(5.0))
        if asked:
            requests.node_lost("a")
        assert await asyncio.wait_for(request.future, PATIENCE_S) == b"done"
    return asked


def test_a_member_that_was_just_lost_is_not_asked_although_others_name_it_as_leader() -> None:
    asked = asyncio.run(_asked_when_the_leader_is_lost(3))
    assert asked[0] == "a"
    assert len(asked) == 5
    assert "a" not in asked[1:]


@pytest.mark.ablation
@pytest.mark.parametrize("rule", ["IGNORE_REDIRECTS_S", "REGISTRY_LAG_S"])
def test_without_either_rule_the_command_waits_for_the_dead(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, rule, 0.0)
    with pytest.raises(TimeoutError, match="waits for the dead"):
        asyncio.run(_asked_when_the_leader_is_lost(3))


async def _asked_where_the_rest_is_not_known_yet() -> tuple[list[str], float]:
    """Whom a command is sent to, and for how long. Only ``a`` is listed, and is dead; then ``b`` is too."""
    asked: list[str] = []
    listed = ["a"]
    loop = asyncio.get_running_loop()
    ticks = itertools.count()

    def clock() -> float:
        return next(ticks) * 1e-3

    def send(node_id: str, message: MemberRequest) -> None:
        asked.append(node_id)
        if node_id == "b":
            loop.call_soon(requests.receive, "b", CommandResults(message.request_id, [b"done"]))
        if len(asked) == 1:
            listed.append("b")

    requests = GroupRequests(loop, clock, send, lambda: listed, lambda _: ())
    requests.node_lost("a")
    began = clock()
    request = requests.submit(SubmitCommands, b"command", requests.timeouts.deadline(60.0))
    while not request.future.done():
        await asyncio.sleep(0)
        requests.handle_timeout(clock())
    return asked, clock() - began


def test_a_lost_member_that_is_the_only_known_one_gets_a_shorter_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked, lasted_s = asyncio.run(_asked_where_the_rest_is_not_known_yet())
    assert asked == ["a", "b"]
    assert lasted_s < 0.5
    monkeypatch.setattr(module, "LOST_ATTEMPT_S", module.ATTEMPT_S)
    _, lasted_s = asyncio.run(_asked_where_the_rest_is_not_known_yet())
    assert lasted_s > 0.9


@pytest.mark.parametrize("is_notified", [True, False])
def test_a_restarted_member_is_asked_before_one_that_was_lost_since(is_notified: bool) -> None:
    """Each of three members was lost within some seconds; two of them run again. Ablation: nobody reports that."""

    async def first_asked() -> str:
        asked: list[str] = []
        ticks = itertools.count()
        requests = GroupRequests(
            asyncio.get_running_loop(),
            lambda: next(ticks) * 1e-3,
            lambda node_id, message: asked.append(node_id),
            lambda: ["a", "b", "c"],
            lambda _: (),
        )
        for node_id in ("a", "c"):
            requests.node_lost(node_id)
            if is_notified:
                requests.node_restarted(node_id)
        requests.node_lost("b")
        requests.submit(SubmitCommands, b"command", requests.timeouts.deadline(60.0))
        await asyncio.sleep(0)
        return asked[0]

    assert (asyncio.run(first_asked()) != "b") is is_notified


@pytest.mark.parametrize(("knows", "answer"), [([], None), (["c"], b"done")])
def test_a_command_fails_when_all_who_are_up_miss_most_voters(knows: list[str], answer: bytes | None) -> None:
    """``b`` was a voter long ago, and knows only voters that are gone. ``c`` may know who leads now."""

    async def answered() -> bytes:
        def send(node_id: str, message: MemberRequest) -> None:
            assert isinstance(message, SubmitCommands)
            none = NotLeader(message.request_id, "", ["x", "y", node_id])
            said = CommandResults(message.request_id, [b"done"]) if node_id in knows else none
            loop.call_soon(requests.receive, node_id, said)

        loop = asyncio.get_running_loop()
        requests = GroupRequests(loop, loop.time, send, lambda: ["c", "b"], lambda voters: voters[:2])
        return await requests.submit(SubmitCommands, b"command", requests.timeouts.deadline(60.0)).future

    if answer is None:
        with pytest.raises(MinorityPartition, match=r"restart x, y.*partitioned.*create a second store"):
            asyncio.run(answered())
    else:
        assert asyncio.run(answered()) == answer


@in_loop
async def test_where_nobody_can_begin_the_store_the_error_says_where_to_start_a_node() -> None:
    now = 0.0
    requests = GroupRequests(asyncio.get_running_loop(), lambda: now, lambda *_: None, list, lambda _: ())
    request = requests.submit(SubmitCommands, b"command", requests.timeouts.deadline(5.0))
    now = 5.0
    with pytest.raises(MinorityPartition, match=r"that created the mesh; nothing was changed") as failure:
        await request.future
    assert failure.value.summary.endswith("that created the mesh")


async def _answered_after_the_leader_stopped(size: int) -> float:
    """``a`` leads and is stalled; ``b`` takes it for the leader until it leads itself, after 1.5 s."""
    now = 0.0
    loop = asyncio.get_running_loop()

    def send(node_id: str, message: MemberRequest) -> None:
        if node_id == "b":
            leads = now >= 1.5
            answer = (
                CommandResults(message.request_id, [b"done"])
                if leads
                else NotLeader(message.request_id, "a", ["a", "b"])
            )
            loop.call_soon(requests.receive, "b", answer)

    requests = GroupRequests(loop, lambda: now, send, lambda: ["b", "a"], lambda _: ())
    request = requests.submit(SubmitCommands, bytes(size), requests.timeouts.deadline(60.0))
    while not request.future.done():
        await asyncio.sleep(0)
        now += 0.02
        requests.handle_timeout(now)
    return now


def test_small_and_large_requests_soon_leave_a_stalled_leader() -> None:
    assert asyncio.run(_answered_after_the_leader_stopped(100)) < 2.1
    assert asyncio.run(_answered_after_the_leader_stopped(module.BATCH_BYTES + 1)) < 2.2


def _event(revision: int) -> KeyValue:
    return KeyValue("boss", b"%d" % revision, 1, revision, revision, 0)


async def _watch_over_a_loss(*, is_notified: bool) -> tuple[list[str], list[int]]:
    """Whom it asked, and what it saw, where the member is lost that it has asked first."""
    members = ["a", "b"]
    asked = list[str]()

    def send(node_id: str, message: WatchKeys | CancelWatch) -> None:
        if isinstance(message, WatchKeys):
            asked.append(node_id)

    watches = WatchClient(asyncio.get_running_loop(), send, lambda: members)
    async with aclosing(watches.watch(Get("boss"), 1)) as changes:
        first = asyncio.create_task(anext(changes))
        await asyncio.sleep(0)
        watches.receive(asked[0], KeyEvents(1, 1, [_event(1)]))
        seen = [event.mod_revision for event in await first]
        lost = asked[0]
        if is_notified:
            watches.node_lost(lost)  # it is listed all the same, for some seconds
        else:
            members.remove(lost)
            watches.reconcile()
        watches.receive(lost, KeyEvents(1, 9, [_event(9)]))
        watches.receive(asked[-1], KeyEvents(1, 2, [_event(1), _event(2)]))
        seen += [event.mod_revision for event in await anext(changes)]
    return asked, seen


def test_a_watch_continues_with_another_member_when_a_connection_breaks() -> None:
    asked, seen = asyncio.run(_watch_over_a_loss(is_notified=True))
    assert (sorted(asked), seen) == (["a", "b"], [1, 2])


def test_a_watch_continues_with_another_member_when_its_own_is_not_listed_any_more() -> None:
    asked, seen = asyncio.run(_watch_over_a_loss(is_notified=False))
    assert (sorted(asked), seen) == (["a", "b"], [1, 2])


@in_loop
async def test_a_watch_that_returns_to_a_member_skips_no_change_for_a_late_one() -> None:
    """After a partition, the member's changes for the first time arrive: some while it is away, and some afterwards."""
    asked: list[tuple[str, int]] = []

    def send(node_id: str, message: WatchKeys | CancelWatch) -> None:
        if isinstance(message, WatchKeys):
            asked.append((node_id, message.watch))

    watches = WatchClient(asyncio.get_running_loop(), send, lambda: ["a", "b"])
    async with aclosing(watches.watch(Get("boss"), 1)) as changes:
        first = asyncio.create_task(anext(changes))
        await asyncio.sleep(0)
        member, number = asked[0]
        watches.node_lost(member)
        watches.receive(member, KeyEvents(number, 1, [_event(1)]))
        watches.node_lost(asked[1][0])
        watches.receive(member, KeyEvents(number, 2, [_event(2)]))
        watches.receive(member, KeyEvents(asked[2][1], 2, [_event(1), _event(2)]))
        assert [event.mod_revision for event in await first] == [1, 2]


@in_loop
async def test_a_watch_asks_every_member_for_compacted_changes_and_waits_for_none() -> None:
    asked: list[str] = []
    watches = WatchClient(asyncio.get_running_loop(), lambda node_id, _: asked.append(node_id), lambda: "abc")
    async with aclosing(watches.watch(Get("boss"), 1)) as changes:
        for revision in (1, 2):  # The search begins again after a member has served the watch.
            change = asyncio.create_task(anext(changes))
            await asyncio.sleep(0)
            for _ in range(2):
                watches.receive(asked[-1], WatchBroken(1, 9))
            assert sorted(asked[-3:]) == ["a", "b", "c"]
            watches.receive(asked[-1], KeyEvents(1, revision, [_event(revision)]))
            assert await change == [_event(revision)]
        watches.receive(asked[-1], WatchBroken(1, 9))
        watches.node_lost(asked[-1])  # It is still listed.
        watches.receive(asked[-1], WatchBroken(1, 9))
        with pytest.raises(ChangesGone):
            await asyncio.wait_for(anext(changes), PATIENCE_S)


@in_loop
async def test_a_watch_that_prefers_the_leader_follows_the_latest_claim() -> None:
    sent: list[tuple[str, WatchKeys | CancelWatch]] = []
    watches = WatchClient(asyncio.get_running_loop(), lambda *each: sent.append(each), lambda: "abc", own="a")
    watches.update_leaders(["c"])
    async with aclosing(watches.watch(Get("boss"), 1, prefers_leader=True)) as changes:
        first = asyncio.create_task(anext(changes))
        await asyncio.sleep(0)
        assert sent == [("c", WatchKeys(1, "boss", False, 1))]
        watches.receive("c", KeyEvents(1, 1, [_event(1)]))
        await first
        watches.update_leaders(["b", "c"])  # c is stalled
        assert sent[1:] == [("c", CancelWatch(1)), ("b", WatchKeys(2, "boss", False, 2))]
        watches.node_lost("b")
        watches.update_leaders(["b", "c"])
        watches.update_leaders([])
        assert [node_id != "b" for node_id, _ in sent[3:]] == [True]


@in_loop
async def test_a_member_is_notified_that_nobody_watches_any_more() -> None:
    """It lets a node have so many watches, and no more."""
    told: list[WatchKeys | CancelWatch] = []
    watches = WatchClient(asyncio.get_running_loop(), lambda node_id, message: told.append(message), lambda: ["a"])
    watching = asyncio.create_task(anext(watches.watch(Get("boss"), 1)))
    await asyncio.sleep(0)
    watching.cancel()
    await asyncio.gather(watching, return_exceptions=True)
    assert told == [WatchKeys(1, "boss", False, 1), CancelWatch(1)]


def test_a_watch_may_end_while_others_are_notified() -> None:
    store = KeyValueStore()
    watches = WatchServer(store)
    told: list[str] = []

    def tell_first(_revision: int, changes: list[KeyValue]) -> None:
        if changes:
            told.append("first")
            watches.remove(second)

    watches.add(Get("key"), 1, tell_first)
    second = watches.add(Get("key"), 1, lambda _revision, changes: told.extend(["second"] * len(changes)))
    assert isinstance(second, int)
    store.apply(1, Txn((), (Put("key", b""),)))
    watches.changed()
    assert told == ["first"]
