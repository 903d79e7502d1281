"""``StrongClient`` before a store in memory: numbers of commands, and leases, over slow answers and cancellations."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Self

import pytest

from tests.support.real_meshes import PATIENCE_S, in_loop, until
from zmesh.errors import MinorityPartition, PeerLost
from zmesh.state.api.locks import Lock
from zmesh.state.protocol.kv_codec import (
    DEFERRED,
    CommandResults,
    LeasesRenewed,
    RenewLeases,
    StrongMessage,
    SubmitCommands,
    SubmitReads,
    decode_command,
    encode_result,
)
from zmesh.state.protocol.kv_store import KeyValueStore, Put, Txn, TxnDone
from zmesh.state.strong import store as module
from zmesh.state.strong.client.requests import GroupRequests, MemberRequest
from zmesh.state.strong.client.store import IN_FLIGHT, StrongClient
from zmesh.state.strong.client.watches import WatchClient
from zmesh.state.strong.locks import LocalLocks


class Group:
    """One member, which leads. While it ``is_slow``, its answers wait for ``catch_up``; time is what ``now`` says."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.now = 0.0
        self.is_slow = False
        self.late: list[StrongMessage] = []
        self.store = KeyValueStore()
        self.requests = GroupRequests(loop, lambda: self.now, self._ask, lambda: ["a"], lambda _: ())
        watches = WatchClient(loop, lambda node_id, message: None, lambda: ["a"])
        self.client = StrongClient(
            lambda: self.now,
            self.requests,
            watches,
            lambda: True,
            SimpleNamespace(absence="", is_to_be_created=False, relay_setup_s=float),
            list,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.client.close(PeerLost("this node has left the mesh"))

    def _ask(self, _node_id: str, message: MemberRequest) -> None:
        if isinstance(message, SubmitCommands):
            results = [self.store.apply(self.store.applied + 1, decode_command(data)) for data in message.commands]
            self._answer(CommandResults(message.request_id, [encode_result(result) for result in results]))
        elif isinstance(message, SubmitReads):
            found = [self.store.read(decode_command(data).then) for data in message.reads]
            self._answer(CommandResults(message.request_id, [encode_result(result) for result in found]))
        elif isinstance(message, RenewLeases):
            leases = [lease for lease in message.leases if lease in self.store.leases]
            self._answer(LeasesRenewed(message.request_id, leases))

    def _answer(self, answer: StrongMessage) -> None:
        self.late.append(answer)
        if not self.is_slow:
            asyncio.get_running_loop().call_soon(self.catch_up)

    def catch_up(self) -> None:
        late = self.late
        self.late = []
        for answer in late:
            self.requests.receive("a", answer)


def put(value: bytes = b"") -> Txn:
    return Txn((), (Put("k", value),))


@in_loop
async def test_a_cancelled_write_does_not_keep_its_number() -> None:
    """The store remembers the answers from the first open number on, and no more than some thousand."""
    async with Group() as group:
        await group.client.transact(put(), PATIENCE_S)
        group.is_slow = True
        cancelled = asyncio.create_task(group.client.transact(put(b"cancelled"), PATIENCE_S))
        await until(lambda: group.late, "it was sent")
        cancelled.cancel()
        await asyncio.gather(cancelled, return_exceptions=True)
        group.is_slow = False
        async with asyncio.timeout(PATIENCE_S):
            for _ in range(1100):
                await group.client.transact(put(), PATIENCE_S)
        assert group.store.revision == 1102


@in_loop
async def test_writes_beyond_the_limit_wait_in_order_and_cancelled_ones_keep_no_slot() -> None:
    async with Group() as group:

        def start(number: int) -> asyncio.Task[TxnDone]:
            return asyncio.create_task(group.client.transact(put(b"%d" % number), PATIENCE_S))

        await start(0)
        for _ in range(2):
            before = group.store.revision
            group.is_slow = True
            running = [start(number) for number in range(IN_FLIGHT)]
            cancelled_early, cancelled_late, waiting = map(start, range(3))
            await until(lambda: group.late, "they were sent")
            assert group.store.revision == before + IN_FLIGHT
            cancelled_early.cancel()
            group.is_slow = False
            group.catch_up()
            latecomer = start(3)  # It starts when the slots are free, and the waiting calls have not yet resumed.
            asyncio.get_running_loop().call_soon(cancelled_late.cancel)
            await asyncio.gather(*running, cancelled_early, cancelled_late, return_exceptions=True)
            assert [(await each).revision - before for each in (waiting, latecomer)] == [IN_FLIGHT + 1, IN_FLIGHT + 2]


@in_loop
async def test_a_lease_counts_from_the_question_and_not_from_the_answer() -> None:
    async with Group() as group:
        group.is_slow = True
        granting = asyncio.create_task(group.client.grant(10.0, PATIENCE_S, lambda: None))
        await _answered_late(group, 0.9)
        lease = await granting
        assert lease.ends_at == 10.0

        group.now = asked_at = lease.renew_at
        await _answered_late(group, 0.9)
        await until(lambda: lease.ends_at > 10.0, "it was renewed")
        assert lease.ends_at == asked_at + 10.0


@in_loop
async def test_a_lease_is_renewed_where_all_before_it_are_over() -> None:
    async with Group() as group:
        for _ in range(2):
            lease = await group.client.grant(0.03, PATIENCE_S, lambda: None)
            group.now = lease.renew_at
            ends_at = lease.ends_at
            await until(lambda lease=lease, ends_at=ends_at: lease.ends_at > ends_at, "it was renewed")
            group.client.held_leases.stop_renewing(lease.lease_id)
            await until(lambda: "zmesh leases" not in map(asyncio.Task.get_name, asyncio.all_tasks()), "none is left")


@in_loop
async def test_a_lock_whose_release_nobody_hears_is_lost() -> None:
    async with Group() as group:
        lock = await Lock(LocalLocks(group.client), "~lock/door/", 10.0, None, b"").acquire()
        group.is_slow = True
        releasing = asyncio.create_task(lock.release())
        await until(lambda: group.late, "the member was asked")
        group.now += module.RELEASE_S
        group.requests.handle_timeout(group.now)
        async with asyncio.timeout(PATIENCE_S):
            await releasing
            await lock.lost()


@in_loop
async def test_a_write_whose_deferred_result_cannot_be_fetched_has_an_unknown_outcome() -> None:
    async with Group() as group:
        await group.client.transact(put(), PATIENCE_S)
        group.is_slow = True
        writing = asyncio.create_task(group.client.transact(put(b"applied"), PATIENCE_S))
        await until(lambda: group.late, "it was applied")
        group.requests.receive("a", CommandResults(group.late.pop().request_id, [DEFERRED + b"1000000"]))
        group.requests.is_leaderless = True
        with pytest.raises(MinorityPartition, match="may or may not"):
            await writing
        assert group.store.revision == 2


async def _answered_late(group: Group, after_s: float) -> None:
    await until(lambda: group.late, "the member was asked")
    group.now += after_s
    group.catch_up()
