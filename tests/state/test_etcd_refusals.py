"""How newer and other etcds than the tests' own one refuse, and what ``EtcdStore`` makes of it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import aclosing

import pytest
from aiohttp import web

from tests.support.real_meshes import PATIENCE_S, in_loop, run, until
from zmesh import StoreUsage
from zmesh.base.config import parse_etcd_address
from zmesh.base.http import etcd_client as etcd
from zmesh.base.http.etcd_client import MemberUnavailable, failure_of
from zmesh.errors import MinorityPartition, PeerError, PeerLost, Refused
from zmesh.state.protocol.kv_store import Delete, Get, Txn
from zmesh.state.strong.etcd_store import EtcdStore

ENDED = '"code":16,"message":"etcdserver: invalid auth token"'


@pytest.mark.parametrize(
    ("answer", "kind", "words"),
    [
        ('{"error":"etcdserver: no leader","code":14,"message":"etcdserver: no leader"}', MemberUnavailable, "leader"),
        ('{"error":{"grpc_code":7,"message":"etcdserver: permission denied"}}', Refused, "grant-permission"),
        ('{"code":15,"message":"etcdserver: corrupt cluster","details":[]}', PeerError, "etcdctl alarm list"),
        ('{"code":8,"message":"etcdserver: too many requests"}', MemberUnavailable, "too many requests"),
        ("<h1>502 Bad Gateway</h1>", MemberUnavailable, "502"),
        ("[]", MemberUnavailable, "says"),
    ],
)
def test_a_refusal_raises_the_right_error_in_the_form_of_each_version(answer: str, kind: type, words: str) -> None:
    error = failure_of("http://etcd:2379", answer.encode())
    assert isinstance(error, kind)
    assert words in str(error)


@pytest.mark.parametrize(
    ("status", "answer"),
    [(401, f'{{"error":{{{ENDED}}}}}'), (200, f'{{"result":{{"ID":"7","TTL":"5"}}}}\n{{"error":{{{ENDED}}}}}\n')],
    ids=["at the first lease", "between two"],
)
@in_loop
async def test_a_lease_is_held_where_renewals_take_a_token_and_it_ends(status: int, answer: str) -> None:
    """As from etcd 3.4.45, 3.5.30 and 3.6.9 on."""
    now = 0.0
    tokens = 0
    numbers = iter((7, 8))

    async def authenticate(_request: web.Request) -> web.Response:
        nonlocal tokens
        tokens += 1
        return web.json_response({"token": str(tokens)})

    async def grant(_request: web.Request) -> web.Response:
        return web.json_response({"ID": str(next(numbers)), "TTL": "1"})

    async def renew(request: web.Request) -> web.Response:
        if request.headers["Authorization"] == "1":
            return web.Response(status=status, text=answer)
        return web.Response(text='{"result":{"ID":"7","TTL":"5"}}\n{"result":{"ID":"8","TTL":"5"}}\n')

    async def hold(store: EtcdStore) -> None:
        nonlocal now
        lost = asyncio.Event()
        leases = [await store.grant(1.0, PATIENCE_S, lost.set) for _ in range(2)]
        ends_at = leases[1].ends_at
        now = leases[1].renew_at
        await until(lambda: lost.is_set() or leases[1].ends_at > ends_at, "it is renewed")
        assert not lost.is_set()

    answers = {"/v3/auth/authenticate": authenticate, "/v3/lease/grant": grant, "/v3/lease/keepalive": renew}
    await _served(answers, hold, lambda: now)
    assert tokens == 2


@pytest.mark.parametrize("answered", [3, 0])
@in_loop
async def test_a_lease_that_an_answer_leaves_out_has_not_ended(answered: int) -> None:
    async def renew(request: web.Request) -> web.Response:
        leases = [json.loads(line)["ID"] for line in (await request.text()).splitlines()][:answered]
        answers = [{"ID": str(lease)} if lease == 9 else {"ID": str(lease), "TTL": "5"} for lease in leases]
        return web.Response(text="".join(json.dumps({"result": answer}) + "\n" for answer in answers))

    async def nothing(_request: web.Request) -> web.Response:
        return web.json_response({"token": "x"})

    async def use(store: EtcdStore) -> None:
        leases = list(range(1, 21))
        if answered:
            assert await store.renew(leases, PATIENCE_S) == [lease for lease in leases if lease != 9]
            return
        with pytest.raises(MinorityPartition, match="omitted a lease"):
            await store.renew(leases, PATIENCE_S)
        with pytest.raises(MinorityPartition, match="incomplete"):
            await store.value("key", PATIENCE_S)

    await _served({"/v3/auth/authenticate": nothing, "/v3/kv/txn": nothing, "/v3/lease/keepalive": renew}, use)


@in_loop
async def test_an_etcd_that_refuses_to_serve_is_absent_until_it_answers() -> None:
    now = 0.0
    is_back = False

    async def authenticate(_request: web.Request) -> web.Response:
        return web.json_response({"token": "x"})

    async def transact(_request: web.Request) -> web.Response:
        nonlocal now
        now += 2.0
        if is_back:
            return web.json_response({"header": {"revision": "1"}, "succeeded": True, "responses": [{}]})
        return web.json_response({"code": 14, "message": "etcdserver: no leader"}, status=503)

    async def use(store: EtcdStore) -> None:
        nonlocal is_back
        with pytest.raises(MinorityPartition):
            await store.value("key", PATIENCE_S)
        checking = asyncio.create_task(store.check_until_answered())
        await until(lambda: store.absence, "the check has failed")
        assert "may or may not" not in store.absence
        with pytest.raises(MinorityPartition, match=r"start etcd on http://127\.0\.0\.1.*nothing was changed"):
            await store.grant(1.0, PATIENCE_S, lambda: None)
        is_back = True
        await checking
        assert not store.absence

    await _served({"/v3/auth/authenticate": authenticate, "/v3/kv/txn": transact}, use, lambda: now, 0.0)


@in_loop
async def test_a_watch_of_a_slow_etcd_gets_more_time_for_half_a_minute_after_a_timeout() -> None:
    now = 0.0
    may_answer = asyncio.Event()

    async def authenticate(_request):
        return web.json_response({"token": "x"})

    async def watch(_request):
        await may_answer.wait()
        return web.Response(text="{}\n")

    async def first_line(client):
        async with aclosing(client.stream(client.endpoint, "/v3/watch", etcd.RangeRequest(b"key"))) as lines:
            return await anext(lines)

    async def use(store):
        nonlocal now
        with pytest.raises(MemberUnavailable):
            await first_line(store.gateway)
        now = 29.0
        patient = asyncio.create_task(first_line(store.gateway))
        await asyncio.sleep(0)
        now = 31.0
        with pytest.raises(MemberUnavailable):
            await first_line(store.gateway)
        may_answer.set()
        assert await patient == b"{}"

    await _served({"/v3/auth/authenticate": authenticate, "/v3/watch": watch}, use, lambda: now, 0.0)


@pytest.mark.parametrize("path", ["/v3/kv/txn", "/v3/watch"])
@in_loop
async def test_a_burst_opens_few_connections_at_once_and_does_not_delay_leases(path: str) -> None:
    waiting = []
    may_answer = asyncio.Event()

    async def at_once(_request: web.Request) -> web.Response:
        return web.json_response({"token": "x", "result": {"ID": "7", "TTL": "5"}})

    async def slowly(request: web.Request) -> web.Response:
        waiting.append(request)
        await may_answer.wait()
        return web.Response(text="{}\n")

    async def ask(client: etcd.EtcdClient) -> bytes:
        if path != "/v3/watch":
            return await client.ask_for_bytes(path, b"{}", PATIENCE_S)
        async with aclosing(client.stream(client.endpoint, path, etcd.RangeRequest(b"key"))) as lines:
            return await anext(lines)

    async def use(store: EtcdStore) -> None:
        burst = asyncio.gather(*(ask(store.gateway) for _ in range(100)))
        await until(lambda: len(waiting) >= 32, "the first requests have arrived")
        assert await store.gateway.renew_leases([7], PATIENCE_S) == [7]
        with pytest.raises(MinorityPartition, match="earlier requests"):
            await store.gateway.ask_for_bytes(path, b"{}", 0.01)
        assert not store.gateway.is_failing
        concurrent = len(waiting)
        may_answer.set()
        await burst
        assert (concurrent, len(waiting)) == (32, 100)

    await _served({"/v3/auth/authenticate": at_once, "/v3/lease/keepalive": at_once, path: slowly}, use)


QUOTA = "etcd_server_quota_backend_bytes 1e+07\n"
SIZES = "etcd_mvcc_db_total_size_in_bytes 8.192e+06\netcd_mvcc_db_total_size_in_use_in_bytes 4e+06\n"


@pytest.mark.parametrize(
    ("metrics", "usage", "warning"),
    [
        (SIZES + QUOTA, StoreUsage(5_000_000, 9_000_000), ""),
        (SIZES, StoreUsage(5_000_000, 0), "its quota"),
        (QUOTA, StoreUsage(), "its size"),
    ],
    ids=["all metrics", "no quota", "no size"],
)
@in_loop
async def test_size_comes_from_the_metrics_if_only_root_gets_the_status(metrics, usage, warning, caplog) -> None:
    async def authenticate(_request):
        return web.json_response({"token": "x"})

    async def status(_request):
        return web.json_response({"code": 7, "message": "etcdserver: permission denied"}, status=403)

    async def show_metrics(_request):
        return web.Response(text=metrics)

    async def use(store):
        for _ in range(2):
            assert await store.budget.measure(4 * PATIENCE_S) == usage

    await _served(
        {"/v3/auth/authenticate": authenticate, "/v3/maintenance/status": status, "/metrics": show_metrics}, use
    )
    warnings = [text for text in caplog.messages if "cannot warn before etcd is full" in text]
    assert [warning in text for text in warnings] == ([True] if warning else [])


@in_loop
async def test_a_write_does_not_wait_for_the_session_of_a_write_with_a_longer_timeout() -> None:
    has_asked = asyncio.Event()
    may_answer = asyncio.Event()

    async def authenticate(_request):
        has_asked.set()
        await may_answer.wait()
        return web.json_response({"code": 3, "message": "etcdserver: user name not found"}, status=400)

    async def use(store):
        write = Txn((), (Delete("key"),))
        patient = asyncio.create_task(store.transact(write, PATIENCE_S))
        await has_asked.wait()
        with pytest.raises(MinorityPartition, match="nothing was changed"):
            await store.transact(write, 0.01)
        may_answer.set()
        with pytest.raises(Refused):
            await patient

    await _served({"/v3/auth/authenticate": authenticate}, use)


async def _served(
    answers: dict[str, Callable[[web.Request], Awaitable[web.Response]]],
    use: Callable[[EtcdStore], Awaitable[None]],
    clock: Callable[[], float] | None = None,
    least_wait_s: float = PATIENCE_S,  # the servers count their requests, so none is repeated for being slow
) -> None:
    application = web.Application()
    application.add_routes([web.post(path, answer) for path, answer in answers.items()])
    runner = web.AppRunner(application)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        port = runner.addresses[0][1]
        address = parse_etcd_address(f"etcd://mesh:secret@127.0.0.1:{port}")
        store = EtcdStore(address, "mesh", clock or asyncio.get_running_loop().time, least_wait_s)
        try:
            await use(store)
        finally:
            await store.close(PeerLost("this node has left the mesh"))
    finally:
        await runner.cleanup()


def test_a_token_that_is_never_accepted_ends_with_the_words_of_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    refused = 0

    async def authenticate(_request: web.Request) -> web.Response:
        return web.json_response({"token": "x"})

    async def refuse(_request: web.Request) -> web.Response:
        nonlocal refused
        refused += 1
        if refused == 3:  # the caller's time is over
            loop = asyncio.get_running_loop()
            time = loop.time
            monkeypatch.setattr(loop, "time", lambda: time() + PATIENCE_S)
        return web.Response(status=401, text=f"{{{ENDED}}}")

    async def read(store: EtcdStore) -> None:
        with pytest.raises(MinorityPartition, match="invalid auth token: give all nodes etcd's current user"):
            await store.value("k", PATIENCE_S)

    run(_served({"/v3/auth/authenticate": authenticate, "/v3/kv/txn": refuse}, read), "asyncio")


@in_loop
async def test_a_late_refusal_of_the_old_token_keeps_the_new_one() -> None:
    """etcd takes long to check a password: each request would have it checked again."""
    tokens = 0
    refused = 0
    is_renewed = asyncio.Event()

    async def authenticate(_request: web.Request) -> web.Response:
        nonlocal tokens
        tokens += 1
        return web.json_response({"token": str(tokens)})

    async def read(request: web.Request) -> web.Response:
        nonlocal refused
        if request.headers["Authorization"] != "1":
            is_renewed.set()
            return web.json_response({"succeeded": True, "responses": [{"response_range": {}}]})
        refused += 1
        if refused > 1:
            await is_renewed.wait()
        return web.Response(status=401, text=f"{{{ENDED}}}")

    async def read_twice(store: EtcdStore) -> None:
        await asyncio.gather(*(store.value("k", PATIENCE_S) for _ in range(2)))

    await _served({"/v3/auth/authenticate": authenticate, "/v3/kv/txn": read}, read_twice)
    assert (refused, tokens) == (2, 2)


@in_loop
async def test_a_watch_begins_however_long_the_password_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "ATTEMPT_S", 0.01)
    time = asyncio.get_running_loop().time

    async def authenticate(_request: web.Request) -> web.Response:
        asked_at = time()
        await until(lambda: time() > asked_at + 0.05, "the password is checked")
        return web.json_response({"token": "x"})

    async def watch(_request: web.Request) -> web.Response:
        return web.Response(text='{"result":{"events":[{"kv":{"key":"aw==","mod_revision":"60"}}]}}\n')

    async def follow(store: EtcdStore) -> None:
        async with aclosing(store.watch(Get("k"), 1)) as watching, asyncio.timeout(PATIENCE_S):
            assert [change.mod_revision for change in await anext(watching)] == [60]

    await _served({"/v3/auth/authenticate": authenticate, "/v3/watch": watch}, follow, least_wait_s=0.0)


@in_loop
async def test_a_call_that_waits_for_a_login_fails_when_the_node_leaves() -> None:
    is_asked = asyncio.Event()
    never = asyncio.Event()

    async def authenticate(_request: web.Request) -> web.Response:
        is_asked.set()
        await never.wait()
        return web.Response()

    async def leave(store: EtcdStore) -> None:
        reading = asyncio.create_task(store.value("k", PATIENCE_S))
        await is_asked.wait()
        await store.close(PeerLost("this node has left the mesh"))
        with pytest.raises(PeerLost):
            await reading
        never.set()

    await _served({"/v3/auth/authenticate": authenticate}, leave)


async def _without_users(_request: web.Request) -> web.Response:
    return web.json_response({"code": 9, "message": "etcdserver: authentication is not enabled"}, status=400)


@in_loop
async def test_a_lease_counts_from_the_question_and_not_from_the_answer() -> None:
    answered_at = 0.0

    async def grant(_request: web.Request) -> web.Response:
        nonlocal answered_at
        asked_at = time()
        await until(lambda: time() > asked_at + 0.01, "some time has gone by")
        answered_at = time()
        return web.json_response({"ID": "7", "TTL": "10"})

    async def hold(store: EtcdStore) -> None:
        lease = await store.grant(10.0, PATIENCE_S, lambda: None)
        assert lease.ends_at <= answered_at - 0.01 + lease.ttl_s

    time = asyncio.get_running_loop().time
    await _served({"/v3/auth/authenticate": _without_users, "/v3/lease/grant": grant}, hold)


@in_loop
async def test_a_quiet_watch_continues_from_the_last_revision_that_it_received() -> None:
    """What was before may be compacted meanwhile."""
    asked: list[int] = []

    async def watch(request: web.Request) -> web.Response:
        asked.append(int((await request.json())["create_request"]["start_revision"]))
        event = '"events":[{"kv":{"key":"aw==","mod_revision":"60"}}]'
        news = ['"created":true', event if len(asked) > 1 else '"canceled":false']
        return web.Response(text="".join(f'{{"result":{{"header":{{"revision":"50"}},{each}}}}}\n' for each in news))

    async def follow(store: EtcdStore) -> None:
        async with aclosing(store.watch(Get("k"), 1)) as watching, asyncio.timeout(PATIENCE_S):
            assert [change.mod_revision for change in await anext(watching)] == [60]

    await _served({"/v3/auth/authenticate": _without_users, "/v3/watch": watch}, follow)
    assert asked == [1, 51]
