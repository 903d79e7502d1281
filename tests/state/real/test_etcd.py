"""``EtcdStore`` against a real etcd: what it promises as a ``StrongStore`` where members fail and answers get lost."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.etcds import Etcd, SecureEtcd, add_users, administer, need_etcd
from tests.support.real_meshes import PATIENCE_S, Mesh, in_loop, until
from zmesh import ConsistencyLevel, StrongValue
from zmesh.base.config import parse_etcd_address
from zmesh.base.http import etcd_client as module
from zmesh.errors import (
    ConfigurationError,
    MessageTooLarge,
    MinorityPartition,
    NetworkError,
    PeerError,
    PeerLost,
    Refused,
    StoreFull,
    UsageError,
)
from zmesh.state.protocol.kv_store import (
    Compare,
    CompareTarget,
    Delete,
    Get,
    KeyValue,
    Put,
    Range,
    ReadResult,
    Relation,
    Txn,
    TxnDone,
)
from zmesh.state.strong.etcd_store import EtcdStore

pytestmark = pytest.mark.system
ABSENT = Compare("k", CompareTarget.VERSION, Relation.EQUAL, 0)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    need_etcd()
    with Etcd(tmp_path_factory.mktemp("etcd") / "one") as one:
        yield one


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Etcd]:
    need_etcd()
    with Etcd(tmp_path / "three", 3) as cluster:
        yield cluster


@asynccontextmanager
async def store(address: str, mesh_id: str, least_wait_s: float = 0.0) -> AsyncIterator[EtcdStore]:
    """With ``least_wait_s``, no request is repeated because etcd is slow, or fails because an election is."""
    made = EtcdStore(parse_etcd_address(address), mesh_id, asyncio.get_running_loop().time, least_wait_s)
    try:
        yield made
    finally:
        await made.close(PeerLost("this node has left the mesh"))


def put(key: str, value: bytes = b"", lease: int = 0) -> Txn:
    return Txn((), (Put(key, value, lease),))


@in_loop
async def test_a_transaction_answers_as_the_meshs_own_store_does(etcd: Etcd) -> None:
    async with store(etcd.address, "answers", PATIENCE_S) as one:
        first = await one.transact(Txn((ABSENT,), (Put("k", b"1"), Put("l", b"2"), Get("k"), Delete("m"))), PATIENCE_S)
        assert first.succeeded
        assert first.answers[0] == first.answers[1] == 1
        assert isinstance(first.answers[2], ReadResult)
        assert first.answers[2].items == (KeyValue("k", b"1", first.revision, first.revision, 1, 0),)
        assert first.answers[3] == 0
        second = await one.transact(Txn((ABSENT,), (), (Put("k", b"3"), Delete("l"))), PATIENCE_S)
        assert second == TxnDone(False, first.revision + 1, (2, 1))


@in_loop
async def test_conditions_hold_as_in_the_meshs_own_store(etcd: Etcd) -> None:
    async with store(etcd.address, "conditions") as one:
        revision = (await one.transact(put("k", b"b"), PATIENCE_S)).revision
        lease = {
            Compare("k", CompareTarget.VALUE, Relation.GREATER, b"a"): True,
            Compare("k", CompareTarget.VALUE, Relation.EQUAL, b""): False,
            Compare("m", CompareTarget.VALUE, Relation.NOT_EQUAL, b"a"): False,  # of an absent key nothing is true
            Compare("k", CompareTarget.MOD_REVISION, Relation.EQUAL, revision): True,
            Compare("k", CompareTarget.CREATE_REVISION, Relation.LESS, revision): False,
            Compare("k", CompareTarget.LEASE, Relation.EQUAL, 0): True,
            Compare("m", CompareTarget.VERSION, Relation.LESS, 1): True,
        }
        for compare, expected in lease.items():
            assert (await one.transact(Txn((compare,), ()), PATIENCE_S)).succeeded is expected, compare


@in_loop
async def test_keys_come_in_pages_and_of_one_mesh_alone(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmesh.state.strong.etcd_store.PAGE_KEYS", 2)
    async with store(etcd.address, "pages") as one, store(etcd.address, "pages-2") as other:
        keys = ["p/", "p/1", "p/é", "p/\U0001f600"]
        for key in [*keys, "o", "p", "q"]:
            await one.transact(put(key), PATIENCE_S)
        await other.transact(put("p/2"), PATIENCE_S)
        found, revision = await one.items("p/", PATIENCE_S)
        assert [item.key for item in found] == keys
        assert revision >= found[-1].mod_revision
        assert [item.key for item in (await other.items("", PATIENCE_S))[0]] == ["p/2"]


@in_loop
async def test_a_request_that_etcd_refuses_raises_the_right_error(etcd: Etcd) -> None:
    async with store(etcd.address, "refusals") as one:
        with pytest.raises(MessageTooLarge, match="larger than max"):
            await one.transact(put("k", bytes(2 * 1024 * 1024)), PATIENCE_S)
        with pytest.raises(UsageError, match="too many operations"):
            await one.transact(Txn((), tuple(Put(str(number), b"") for number in range(200))), PATIENCE_S)
        with pytest.raises(NetworkError, match="lease has expired"):
            await one.transact(put("k", lease=77), PATIENCE_S)
        assert await one.value("k", PATIENCE_S) is None


@in_loop
async def test_a_full_etcd_says_so_at_once_and_takes_writes_again_after_what_the_page_says(tmp_path: Path) -> None:
    """The procedure of docs/guides/etcd.md."""
    need_etcd()
    with Etcd(tmp_path / "full", 1, "--quota-backend-bytes=1000000") as etcd:
        async with store(etcd.address, "full") as one, asyncio.timeout(PATIENCE_S):

            async def write_on() -> None:
                while True:
                    await one.transact(put("k", bytes(100_000)), 3600.0)

            with pytest.raises(
                PeerError, match="etcd is full: run etcdctl compact, etcdctl defrag and etcdctl alarm disarm"
            ) as told:
                await write_on()
            assert isinstance(told.value, StoreFull)
            assert told.value.lacks_room
            with pytest.raises(PeerError, match="etcd is full"):
                await one.grant(5.0, 3600.0, lambda: None)
            last = await one.value("k", PATIENCE_S)
            assert last is not None
            await administer(etcd, "kv/compaction", {"revision": last.mod_revision, "physical": True})
            await administer(etcd, "maintenance/defragment", {})
            for alarm in (await administer(etcd, "maintenance/alarm", {}))["alarms"]:
                await administer(etcd, "maintenance/alarm", {"action": "DEACTIVATE", **alarm})
            await one.transact(put("k"), PATIENCE_S)


# -- once --------------------------------------------------------------------------------------------------------------


class LosesAnswers:
    """Throws away the first answer to each transaction: etcd has done what it was asked for, and nobody knows."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        """``meanwhile`` happens before the transaction is sent again."""
        self.lost = 0
        self._meanwhile = meanwhile
        self._asked: dict[bytes, None] = {}
        self._ask_one = module.EtcdClient._ask_one
        outer = self

        async def ask_one(
            self: module.EtcdClient, endpoint: str, path: str, question: bytes, timeout_s: float
        ) -> bytes:
            return await outer.ask(self, endpoint, path, question, timeout_s)

        monkeypatch.setattr(module.EtcdClient, "_ask_one", ask_one)

    async def ask(self, asker: module.EtcdClient, endpoint: str, path: str, question: bytes, timeout_s: float) -> bytes:
        data = await self._ask_one(asker, endpoint, path, question, timeout_s)
        if b"request_put" in question and question not in self._asked:
            self._asked[question] = None
            self.lost += 1
            if self._meanwhile is not None:
                await self._meanwhile()
            raise module.MemberUnavailable("the answer was lost")
        return data


@in_loop
async def test_a_transaction_whose_answer_was_lost_has_happened_once(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with store(etcd.address, "once") as one:
        await one.transact(Txn((), (Put("k", b"1"), Put("l", b"1"))), PATIENCE_S)
        losing = LosesAnswers(monkeypatch)
        operations = (Get("k"), Put("k", b"2"), Get("m"), Put("m", b"3"), Delete("l"), Range("m"))
        done = await one.transact(Txn((), operations), PATIENCE_S)
        assert losing.lost == 1
        before, version, nothing, created, deleted, after = done.answers
        assert isinstance(before, ReadResult)
        assert isinstance(nothing, ReadResult)
        assert isinstance(after, ReadResult)
        assert (before.items[0].value, version, nothing.items, created, deleted) == (b"1", 2, (), 1, 1)
        assert after.items == (KeyValue("m", b"3", done.revision, done.revision, 1, 0),)
        taken = await one.transact(Txn((ABSENT,), (Put("k", b"4"),), (Put("n", b""),)), PATIENCE_S)
        assert (taken.succeeded, taken.answers, losing.lost) == (False, (1,), 2)


@pytest.mark.ablation
@in_loop
async def test_without_its_guard_it_happens_twice(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ablation of the test above."""
    monkeypatch.setattr("zmesh.state.strong.etcd_store.is_read", lambda _: True)
    async with store(etcd.address, "twice", PATIENCE_S) as one:
        LosesAnswers(monkeypatch)
        assert (await one.transact(put("k"), PATIENCE_S)).answers == (2,)


@in_loop
async def test_a_range_between_two_changes_to_it_is_not_made_up(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    async with store(etcd.address, "between") as one:
        LosesAnswers(monkeypatch)
        with pytest.raises(MinorityPartition, match="the request succeeded"):
            await one.transact(Txn((), (Put("a", b""), Range(""), Put("b", b""))), PATIENCE_S)
        assert [item.version for item in (await one.items("", PATIENCE_S))[0]] == [1, 1]


@in_loop
async def test_what_was_read_before_a_compaction_is_not_made_up(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    async with store(etcd.address, "compacted") as one:
        before = await one.transact(put("k", b"1"), PATIENCE_S)

        async def compact() -> None:
            now = await one.value("k", PATIENCE_S)
            assert now is not None
            await administer(etcd, "kv/compaction", {"revision": now.mod_revision})

        LosesAnswers(monkeypatch, compact)
        with pytest.raises(MinorityPartition, match="its result is lost because etcd has since compacted its history"):
            await one.transact(Txn((), (Get("k"), Put("k", b"2"))), PATIENCE_S)
        after = await one.value("k", PATIENCE_S)
        assert after is not None
        assert (after.value, after.create_revision, after.version) == (b"2", before.revision, 2)


@in_loop
async def test_a_guard_that_went_with_its_lease_lets_nothing_happen_twice(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with store(etcd.address, "gone") as one:

        async def end_session() -> None:
            assert one.session is not None
            await one.revoke(one.session.lease.lease_id, PATIENCE_S)

        LosesAnswers(monkeypatch, end_session)
        with pytest.raises(MinorityPartition, match="the request may or may not have taken effect"):
            await one.transact(put("k"), PATIENCE_S)
        item = await one.value("k", PATIENCE_S)
        assert item is not None
        assert item.version == 1


@in_loop
async def test_a_transaction_that_was_never_sent_continues_under_a_new_lease(etcd: Etcd) -> None:
    async with store(etcd.address, "anew", PATIENCE_S) as one:
        await one.transact(put("k"), PATIENCE_S)
        session = one.session
        assert session is not None
        await one.revoke(session.lease.lease_id, PATIENCE_S)  # as if it had run out
        assert (await one.transact(put("k"), PATIENCE_S)).answers == (2,)
        assert one.session is not session


@in_loop
async def test_what_takes_long_is_given_longer_until_it_is_answered(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a large value does on a slow machine or link."""
    monkeypatch.setattr(module, "ATTEMPT_S", 0.0001)  # nobody answers in that
    async with store(etcd.address, "long") as one:
        assert (await one.transact(put("k"), PATIENCE_S)).answers == (1,)


# -- members that fail -------------------------------------------------------------------------------------------------


@in_loop
async def test_everything_continues_if_one_of_three_members_dies(three: Etcd) -> None:
    async with store(three.address, "dies", PATIENCE_S) as one:
        done = await one.transact(put("k", b"0"), PATIENCE_S)
        lost = asyncio.Event()
        lease = await one.grant(PATIENCE_S, PATIENCE_S, lost.set)
        lease.set_validity(1.0)  # it is renewed as often as a short one
        seen: list[bytes] = []

        async def watch() -> None:
            async with aclosing(one.watch(Get("k"), done.revision + 1)) as watching:
                async for changes in watching:
                    seen.extend(change.value for change in changes)

        watching = asyncio.create_task(watch())
        values = [b"%d" % number for number in range(1, 31)]
        for value in values:
            await one.transact(put("k", value), PATIENCE_S)
            if value == b"10":
                await asyncio.to_thread(three.kill, 0)  # the one that is asked first
        await until(lambda: len(seen) >= len(values), "all changes were seen")
        watching.cancel()
        assert seen == values
        item = await one.value("k", PATIENCE_S)
        assert item is not None
        assert item.version == len(values) + 1  # each was written once
        latest_end = one.clock() + lease.ttl_s  # by the renewals that were sent until now
        await until(lambda: lease.ends_at > latest_end, "the members that are left have renewed the lease")
        assert one.is_held(lease)
        assert not lost.is_set()


@in_loop
async def test_a_stalled_member_is_abandoned(three: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "QUIET_S", 0.2)
    monkeypatch.setattr(module, "ATTEMPT_S", 0.3)
    monkeypatch.setattr(module, "ELECTION_S", PATIENCE_S)
    async with store(three.address, "still") as one:
        done = await one.transact(put("k", b"0"), PATIENCE_S)
        async with aclosing(one.watch(Get("k"), done.revision)) as watching:
            assert [change.value for change in await anext(watching)] == [b"0"]
            three.pause(0)
            following = asyncio.create_task(anext(watching))
            await one.transact(put("k", b"1"), PATIENCE_S)
            async with asyncio.timeout(PATIENCE_S):
                assert [change.value for change in await following] == [b"1"]


@in_loop
async def test_without_a_majority_nothing_is_answered(three: Etcd) -> None:
    async with store(three.address, "minority") as one:
        await one.transact(put("k"), PATIENCE_S)
        lost = asyncio.Event()
        lease = await one.grant(1.0, PATIENCE_S, lost.set)
        await asyncio.to_thread(three.kill, 0)
        await asyncio.to_thread(three.kill, 1)
        started = one.clock()
        with pytest.raises(MinorityPartition, match=r"did not answer in time: .*127\.0\.0\.1"):
            await one.value("k", 1.0)
        with pytest.raises(MinorityPartition, match="may or may not have been made"):
            await one.transact(put("k"), 1.0)
        assert one.clock() - started < PATIENCE_S
        async with asyncio.timeout(PATIENCE_S):
            await lost.wait()
        assert not one.is_held(lease)
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises(MinorityPartition, match="no leader for a long time: start its missing members"):
                await one.value("k", 3600.0)
            three.start(0)
            while True:
                with suppress(MinorityPartition):
                    assert (await one.transact(put("l"), PATIENCE_S)).succeeded
                    break


# -- watches -----------------------------------------------------------------------------------------------------------


@in_loop
async def test_a_watch_from_before_a_compaction_says_so(etcd: Etcd) -> None:
    async with store(etcd.address, "compaction") as one:
        first = await one.transact(put("k", b"1"), PATIENCE_S)
        last = await one.transact(put("k", b"2"), PATIENCE_S)
        await administer(etcd, "kv/compaction", {"revision": last.revision})
        async with aclosing(one.watch(Get("k"), first.revision)) as watching:
            with pytest.raises(NetworkError, match="no longer stored"):
                await anext(watching)
        async with aclosing(one.watch(Range(""), last.revision)) as watching:
            assert [change.value for change in await anext(watching)] == [b"2"]


@pytest.mark.parametrize("before", [b"1", None], ids=["present", "absent"])
@in_loop
async def test_a_watch_of_a_key_that_has_missed_nothing_outlasts_a_compaction(etcd: Etcd, before: bytes | None) -> None:
    async with store(etcd.address, f"idle-{bool(before)}") as one:
        key = StrongValue(one, "k", PATIENCE_S)
        await key.compare_and_set(None, before)
        async with aclosing(key.watch()) as values:
            assert await anext(values) == before
            await key.put(b"2")
            last = await one.transact(put("other"), PATIENCE_S)
            await administer(etcd, "kv/compaction", {"revision": last.revision})
            assert await anext(values) == b"2"
            await key.put(b"3")
            assert await anext(values) == b"3"


@in_loop
async def test_a_watch_fails_when_the_node_leaves(etcd: Etcd) -> None:
    async with store(etcd.address, "leaving") as one:
        done = await one.transact(put("k"), PATIENCE_S)
        watching = one.watch(Get("k"), done.revision)
        await anext(watching)
        waiting = asyncio.create_task(anext(watching))
        await asyncio.sleep(0)
    with pytest.raises(PeerLost, match="has left"):
        await waiting
    with pytest.raises(PeerLost, match="has left"):
        await one.value("k", PATIENCE_S)


# -- who may -----------------------------------------------------------------------------------------------------------


@in_loop
async def test_requests_to_an_etcd_with_users_are_authenticated(tmp_path: Path) -> None:
    need_etcd()
    with Etcd(tmp_path / "users") as etcd:
        await add_users(etcd, b"zmesh/users/")
        known = etcd.address.replace("://", "://mesh:p%40ss@")
        async with store(known, "users") as one:
            await one.transact(put("k"), PATIENCE_S)
            await administer(etcd, "auth/enable", {})
            assert (await one.transact(put("k"), PATIENCE_S)).answers == (2,)
            one.gateway.token = "ended"
            done = await one.transact(put("k"), PATIENCE_S)
            assert done.answers == (3,)
            one.gateway.token = "ended"
            async with aclosing(one.watch(Get("k"), done.revision)) as watching:
                assert [change.version for change in await anext(watching)] == [3]
        strangers = [(etcd.address, "users"), (known.replace("p%40ss", "wrong"), "users"), (known, "other")]
        for address, mesh_id in strangers:
            async with store(address, mesh_id) as stranger:
                with pytest.raises(Refused):
                    await stranger.value("k", PATIENCE_S)
                with pytest.raises(Refused):
                    await anext(stranger.watch(Get("k"), 1))


@in_loop
async def test_with_tls_the_machine_has_to_know_who_signed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    need_etcd()
    with SecureEtcd(tmp_path / "tls") as etcd:
        async with store(etcd.address, "tls") as stranger, asyncio.timeout(PATIENCE_S):
            with pytest.raises(Refused, match=r"does not trust \(self-signed certificate\).*SSL_CERT_FILE"):
                await stranger.value("k", 3600.0)
            with pytest.raises(Refused, match="does not trust"):
                await anext(stranger.watch(Get("k"), 1))
        async with store(etcd.address.replace("etcds:", "etcd:"), "tls") as stranger, asyncio.timeout(PATIENCE_S):
            said = ""
            while not said or re.search(
                "(does not answer|no etcd member is responding)", said
            ):  # a slow etcd has not reacted in that time
                with pytest.raises(MinorityPartition) as told:
                    await stranger.value("k", 0.5)
                said = str(told.value)
            assert "use etcds:// if it uses TLS" in said
        monkeypatch.setenv("SSL_CERT_FILE", str(etcd.certificate))
        async with store(etcd.address, "tls") as one:
            assert (await one.transact(put("k"), PATIENCE_S)).answers == (1,)


@in_loop
async def test_an_etcd_without_its_gateway_is_reported_at_once(tmp_path: Path) -> None:
    need_etcd()
    with Etcd(tmp_path / "closed", 1, "--enable-grpc-gateway=false") as etcd:
        async with store(etcd.address, "closed") as one, asyncio.timeout(PATIENCE_S):
            with pytest.raises(ConfigurationError, match="has no JSON gateway"):
                await one.value("k", 3600.0)


@in_loop
async def test_a_new_password_and_an_ended_token_are_noticed_by_all_requests_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd takes long to check a password. If each request had it checked, the leases would end meanwhile."""
    need_etcd()
    authenticated = 0
    authenticate = module.EtcdClient.authenticate

    async def counted(gateway: module.EtcdClient, endpoint: str) -> str:
        nonlocal authenticated
        authenticated += 1
        return await authenticate(gateway, endpoint)

    monkeypatch.setattr(module.EtcdClient, "authenticate", counted)
    with Etcd(tmp_path / "renewed") as etcd:
        await add_users(etcd, b"zmesh/users/")
        await administer(etcd, "auth/enable", {})
        async with store(etcd.address.replace("://", "://mesh:p%40ss@"), "users") as one:
            await one.transact(put("k"), PATIENCE_S)
            one.gateway.token = "ended"
            authenticated = 0
            await asyncio.gather(*(one.value("k", PATIENCE_S) for _ in range(100)))
            assert authenticated == 1
            async with store(etcd.address.replace("://", "://root:p%40ss@"), "users") as administrator:
                question = module.AuthenticateRequest("mesh", "another")
                await administrator.gateway.ask("/v3/auth/user/changepw", question, module.ResponseHeader, PATIENCE_S)
            async with asyncio.timeout(PATIENCE_S):
                with pytest.raises(Refused, match="give all nodes etcd's current user name and password"):
                    await one.transact(put("k"), 3600.0)


@in_loop
async def test_a_name_is_one_key_at_every_level(etcd: Etcd, home: Path) -> None:
    async with Mesh(home) as mesh:
        a, b = await mesh.pair(strong=etcd.address)
        await a.state.put("tasks/1", b"weak", consistency=ConsistencyLevel.QUORUM)
        async with aclosing(b.state.watch("tasks/", timeout_s=PATIENCE_S)) as keys:
            for data in (b"", b"ready", b"taken"):
                await a.state.put("tasks/1", data, consistency=ConsistencyLevel.STRONG)
                while await b.state.key(await anext(keys)).get() != data:
                    pass
            await a.state.delete("tasks/1")
            while await b.state.get(await anext(keys)) is not None:
                pass
        assert await b.state.keys("tasks/") == []
