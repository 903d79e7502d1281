"""Shared state behaves alike on the blocking client, ``AsyncClient`` and ``AgentNetwork``."""

from __future__ import annotations

import copy
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

import zmesh
from tests.support.real_meshes import node_of
from tests.tools.programs import Program, config_of, example, run, soon, start_node
from zmesh import ConsistencyLevel

CLIENTS = pytest.mark.parametrize("api_kind", ["blocking", "async"])


@dataclass(frozen=True)
class Limits:
    rate: int
    burst: int = 1


@pytest.mark.parametrize("api_kind", ["blocking", "async", "network", "blocking-own-node", "async-own-node"])
def test_typed_key_is_written_read_watched_and_deleted_at_every_level(api):
    for level in ConsistencyLevel:
        key = api.state.key(level.name, Limits, consistency=level)
        with closing(key.watch()) as watch:
            assert next(watch) is None
            key.put(Limits(5))
            assert key.get() == next(watch) == Limits(5)
            stored = api.state.get(level.name, consistency=level)
            assert json.loads(stored.data) == {"rate": 5, "burst": 1}
            assert stored.consistency_level is level
            api.state.put(level.name, b'{"rate": 6}', consistency=level)
            assert next(watch) == Limits(6)
            key.delete()
            assert key.get() is next(watch) is None


def test_items_returns_all_values_with_a_prefix(api):
    for key in "b", "a/2", "a/1":
        api.state.put(key, key.encode())
    assert list(api.state.items("a/").items()) == [("a/1", b"a/1"), ("a/2", b"a/2")]


def test_counters_flags_registers_sets_and_maps(api):
    state = api.state
    state.counter("visits").add()
    state.counter("visits").add(4)
    assert state.counter("visits").value() == 5
    state.counter("visits").delete()
    assert state.counter("visits").value() == 0
    state.flag("open").enable(ttl_s=600)
    assert state.flag("open").value() is True
    state.flag("open").disable()
    assert state.flag("open").value() is False

    assert state.register("a.one", Limits).value() is None
    state.register("a.one", Limits).set(Limits(1))
    assert state.register("a.one", Limits).value() == Limits(1)
    assert state.register("a.one").value() == {"rate": 1, "burst": 1}
    state.multi_register("a.many", Limits).set(Limits(2))
    assert state.multi_register("a.many", Limits).value() == [Limits(2)]
    assert state.keys("a.") == ["a.many", "a.one"]

    users = state.map("users", Limits)
    users.set("ada", Limits(3))
    users.set("bob", Limits(4))
    users.discard("bob")
    assert users.get("ada") == Limits(3)
    assert users.get("bob") is None
    assert users.value() == {"ada": Limits(3)}

    # The first element was added before the class had its second field.
    state.set("tiers").add({"rate": 1})
    tiers = state.set("tiers", Limits)
    assert tiers.contains(Limits(1))
    assert not tiers.contains(Limits(2))
    tiers.add(Limits(1))
    assert tiers.value() == [Limits(1)]
    tiers.add(Limits(2))
    tiers.discard(Limits(1))
    assert tiers.value() == [Limits(2)]


def test_causal_crdt_is_written_read_and_watched(api):
    board = api.state.map("board", Limits, consistency=ConsistencyLevel.CAUSAL)
    with closing(board.watch()) as watch:
        assert next(watch) == {}
        board.set("ada", Limits(3))
        assert board.value() == next(watch) == {"ada": Limits(3)}
        board.discard("ada")
        assert board.value() == next(watch) == {}


def test_crdts_refuse_other_levels(api):
    state = api.state
    for make in (state.counter, state.flag, state.register, state.multi_register, state.set, state.map):
        for level in (ConsistencyLevel.QUORUM, ConsistencyLevel.STRONG, "causal"):
            with pytest.raises(zmesh.UsageError, match="EVENTUAL or CAUSAL"):
                make("k", consistency=level)


@CLIENTS
def test_causal_crdt_of_a_client_enters_the_history_of_its_node(api, node):
    history = node_of(node.network).state_host.past.vectors
    api.state.counter("visits").add()
    assert not history
    api.state.counter("visits", consistency=ConsistencyLevel.CAUSAL).add()
    assert history


def test_compare_and_set_compares_values_and_not_their_spelling(api):
    limits = api.state.strong("limits", Limits)
    assert not limits.compare_and_set(Limits(1), Limits(2))
    assert limits.compare_and_set(None, Limits(1))
    assert not limits.compare_and_set(None, Limits(2))
    revision = api.state.strong("limits").put(b'{ "rate": 3 }', ttl_s=600)
    assert limits.item().mod_revision == revision
    assert limits.item().lease
    assert not limits.compare_and_set(Limits(1), Limits(2))
    assert limits.compare_and_set(Limits(3), Limits(4))
    assert api.state.strong_items("lim") == {"limits": b'{"rate":4,"burst":1}'}
    assert limits.compare_and_set(Limits(4), None)
    assert not limits.delete()


def test_transaction_runs_again_after_a_concurrent_write(api, api_kind, node):
    stock = node.network.state.strong("stock", int)
    node.do(stock.put(10))

    def sell(transaction):
        count = transaction.get("stock", int)
        if count == 10:
            node.do(stock.put(5))
        transaction.put("stock", count - 1, int)
        return transaction.get("stock", int)

    async def sell_async(transaction):
        count = await transaction.get("stock", int)
        if count == 10:
            await stock.put(5)
        transaction.put("stock", count - 1, int)
        return await transaction.get("stock", int)

    right, wrong = (sell, sell_async) if api_kind == "blocking" else (sell_async, print)
    assert api.state.transact(right) == node.do(stock.get()) == 4
    with pytest.raises(zmesh.UsageError, match="def'"):
        api.state.transact(wrong)


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_threads_retry_their_transactions_in_turn(api):
    count = 12
    all_have_read = threading.Barrier(count, timeout=60)
    runs = []

    def sell(transaction):
        sold = transaction.get("sold", int) or 0
        runs.append(sold)
        if not sold:
            all_have_read.wait()
        transaction.put("sold", sold + 1, int)

    with ThreadPoolExecutor(count) as threads:
        list(threads.map(lambda _: api.state.transact(sell), range(count)))
    assert api.state.strong("sold", int).get() == count
    # Two runs each are enough, unless a busy machine delays one of them for a second.
    assert len(runs) < 4 * count


def test_bad_arguments_are_refused_at_the_writer(api):
    state = api.state
    for write in (state.key("k", Limits).put, state.strong("k", Limits).put, state.set("k", Limits).add):
        with pytest.raises(zmesh.UsageError, match=r"'k' as .*Limits.*rate"):
            write(Limits("fast"))
        for ttl_s in ("soon", -1, object()):
            with pytest.raises(zmesh.UsageError):
                write(Limits(1), ttl_s=ttl_s)
    for make in (state.key, state.strong, state.counter):
        with pytest.raises(zmesh.UsageError, match="a key must"):
            make("~lock/door")
    with pytest.raises(zmesh.UsageError, match="declare their type"):
        state.strong("k").put(5)
    with pytest.raises(zmesh.MessageTooLarge):
        state.strong("k").put(bytes(600_000))
    assert state.keys() == []
    assert state.strong_items() == {}


def test_conflict_arrives_with_its_values(api, node):
    node.network.state.set_policy("plan", zmesh.Resolution.KEEP_ALL)
    api.state.put("plan", b"left", seen=[])
    api.state.put("plan", b"right", seen=[])
    with pytest.raises(zmesh.ConcurrentWrites, match="2 concurrent"):
        next(api.state.key("plan").watch())
    with pytest.raises(zmesh.ConcurrentWrites, match="2 concurrent") as conflict:
        api.state.get("plan")
    assert list(conflict.value.states) == api.state.siblings("plan")
    api.state.put("plan", b"both", seen=conflict.value.states)
    assert api.state.get("plan").data == b"both"


def new_state(key, level=ConsistencyLevel.STRONG):
    return zmesh.DistributedState(state_id=key, agent_id=7, consistency_level=level)


def test_checked_write_fails_if_the_key_was_created_changed_or_deleted(api):
    def conflict_of(state):
        with pytest.raises(zmesh.ConcurrentWrites, match=r"'plan'.*read it again") as conflict:
            api.state.sync(replace(state, data=b"stale"), check_version=True)
        return conflict.value.states

    first = api.state.sync(new_state("plan"), check_version=True)
    assert conflict_of(new_state("plan")) == (first,)
    second = api.state.sync(replace(first, data=b"second"), check_version=True)
    assert (second.data, second.agent_id) == (b"second", 7)
    assert conflict_of(first) == (second,)
    api.state.delete("plan", consistency=ConsistencyLevel.STRONG)
    assert conflict_of(second) == ()
    recreated = api.state.sync(new_state("plan"), check_version=True)
    assert recreated.version == first.version
    assert conflict_of(first) == (recreated,)


def test_checked_write_is_refused_below_strong(api):
    for level in ConsistencyLevel.EVENTUAL, ConsistencyLevel.CAUSAL, ConsistencyLevel.QUORUM:
        with pytest.raises(zmesh.UsageError, match=r"STRONG: omit it"):
            api.state.sync(new_state("plan", level), check_version=True)
    assert api.state.get("plan") is None


@pytest.mark.parametrize("level", ConsistencyLevel)
def test_second_of_two_readers_is_refused_and_the_first_keeps_writing(api, level):
    api.state.sync(new_state("roster", level))
    first = api.state.get("roster", consistency=level)
    second = api.state.get("roster", consistency=level)
    for data in (b"tea", b"milk"):
        first.data = data
        written = api.state.sync(first)
    assert api.state.siblings("roster") == [written]
    for stale in (second, copy.deepcopy(second)):
        with pytest.raises(zmesh.ConcurrentWrites) as conflict:
            api.state.sync(stale)
        assert conflict.value.states == (written,)
    api.state.put("roster", b"both", consistency=level, seen=conflict.value.states)
    assert api.state.get("roster", consistency=level).data == b"both"


def test_watch_reports_an_expiry(api):
    online = api.state.set("online", str)
    with closing(online.watch(timeout_s=15)) as watch:
        assert next(watch) == []
        online.add("lamp", ttl_s=1)
        assert next(watch) == ["lamp"]
        assert next(watch) == []


def test_watch_times_out_only_after_the_current_value(api):
    for shared in (api.state.strong("k"), api.state.key("k"), api.state.register("k")):
        watch = shared.watch(timeout_s=0.001)
        assert next(watch) is None
        with pytest.raises(zmesh.RequestTimeout, match=r"'k'.* 0\.001 s"):
            next(watch)
    with pytest.raises(zmesh.RequestTimeout):
        next(api.state.watch(timeout_s=0.001))


def test_watch_skips_a_value_of_another_type(api, caplog):
    limits = api.state.strong("limits", Limits)
    with closing(limits.watch()) as watch:
        next(watch)
        api.state.strong("limits").put(b"typo")
        with pytest.raises(zmesh.UsageError, match="cannot read the value of 'limits'"):
            next(limits.watch())
        limits.put(Limits(1))
        assert next(watch) == Limits(1)
    assert "skipped a value" in caplog.text


@CLIENTS
def test_watches_resume_after_each_restart(api, node):
    level = node.network.state.strong("level", int)
    since = node.do(level.put(0))
    with (
        closing(api.state.strong("level", int).watch()) as current,
        closing(api.state.strong("level", int).watch(since)) as history,
    ):
        assert next(current) == next(history) == 0
        for value in (10, 20):
            node.stop_accepting()
            node.do(level.put(value - 1))
            node.do(level.put(value))
            node.accept()
            assert next(current) == value
            assert [next(history), next(history)] == [value - 1, value]


def test_policy_applies_to_every_operation(api, node):
    policy = b"[everyone]\nmay.administer = true\n"
    node.do(node.network.apply_policy(policy))
    counter = api.state.counter("secret")
    key = api.state.key("secret")
    strong = api.state.strong("secret")
    lock = api.coordinator.lock("secret")
    for operation in (counter.add, counter.value, key.get, key.delete, strong.get, strong.delete, lock.acquire):
        with pytest.raises(zmesh.Refused):
            operation()
    for shared in (counter, key, strong):
        with pytest.raises(zmesh.Refused):
            next(shared.watch())


@pytest.mark.slow
@pytest.mark.parametrize("api_kind", ["blocking"])
def test_stalled_watch_of_a_strong_key_ends_and_a_reading_one_does_not(api):
    frame = api.state.strong("frame")
    with closing(frame.watch()) as stalled, closing(frame.watch()) as reading:
        assert next(stalled) is next(reading) is None
        for _ in range(140):
            frame.put(bytes(512 * 1024))
            next(reading)
        with pytest.raises(zmesh.NetworkError, match="64 MiB behind"):
            sum(1 for _ in stalled)


@dataclass(frozen=True)
class BurstyLimits(Limits):
    peak: int = 0


@pytest.mark.slow
def test_killed_node_keeps_each_acknowledged_write_and_none_is_repeated(tmp_path):
    with zmesh.connect(config_of(tmp_path)) as mesh, ThreadPoolExecutor(1) as thread:
        visits = mesh.state.counter("visits")
        with start_node(tmp_path) as node:
            soon(lambda: any(tmp_path.glob("*/nodes/*/clients")), "the node accepts no clients")
            mesh.state.key("limits", Limits).put(BurstyLimits(1))
            visits.add()
            node.signal(signal.SIGSTOP)
            interrupted = thread.submit(visits.add)
            soon(interrupted.running, "the write has not begun")
            with pytest.raises(TimeoutError):
                interrupted.result(timeout=1)
            node.signal(signal.SIGKILL)
            with pytest.raises(zmesh.PeerLost):
                interrupted.result()
        with start_node(tmp_path):
            assert visits.value() == 1
            assert mesh.state.key("limits", Limits).get() == BurstyLimits(1)
            assert json.loads(run("zmesh", "state", "get", "limits", home=tmp_path).stdout) == {"rate": 1, "burst": 1}


@pytest.mark.slow
@pytest.mark.parametrize("api_kind", ["blocking"])
def test_example_watches_settings_that_another_script_changes(node):
    with Program(example("shared_settings", "watch"), home=node.home, more={"PYTHONUNBUFFERED": "1"}) as watch:
        watch.line("rate=100")
        with Program(example("shared_settings", "raise", "10"), home=node.home) as change:
            assert change.wait() == (0, "")
        watch.line("rate=110")
        watch.signal(signal.SIGINT)
        assert watch.wait() == (0, "")


@dataclass(frozen=True)
class OldLimits:
    rate: int


@CLIENTS
def test_rewrite_keeps_the_level_the_seal_and_unknown_fields(api, node):
    state = api.state
    readers = [node.network.node_id]
    state.put("limits", b'{"rate": 5, "burst": 9}', consistency=ConsistencyLevel.STRONG, readers=readers)
    old = state.key("limits", OldLimits)
    old.put(OldLimits(old.get().rate + 1))
    assert state.key("limits", Limits).get() == Limits(6, burst=9)
    assert b"burst" not in state.strong("limits").get()
