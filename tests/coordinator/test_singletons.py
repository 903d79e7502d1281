"""Singletons and periodic work, one rule at a time, on the virtual clock."""

import asyncio
import weakref
from itertools import pairwise

import pytest

import zmesh
from tests.support.directed import directed, hub_of, three_voters
from tests.support.real_meshes import node_of
from zmesh.coordinator.periodic import parse_interval
from zmesh.coordinator.singletons import VALIDITY_S, validity_s_of, with_term
from zmesh.testing import between

pytestmark = pytest.mark.computes

STEP_S = 0.05
LONG_VALIDITY = zmesh.Timings(dead_after_s=20.0)  # such a node relies on its lease for 6 s after each renewal


class Work:
    """Work that takes steps until it is cancelled, and then needs ``ending_s`` to end."""

    def __init__(self, mesh, ending_s=0.0):
        self._mesh, self._ending_s = mesh, ending_s
        self.steps = []  # the node of each
        self.begun = []  # the node of each term
        self.began_at, self.stepped_at, self.ended_at = {}, {}, {}  # by node

    def offer(self, node, **options):
        async def work():
            self.begun.append(node.name)
            self.began_at[node.name] = self._mesh.now
            try:
                while True:
                    self.steps.append(node.name)
                    self.stepped_at[node.name] = self._mesh.now
                    await asyncio.sleep(STEP_S)
            except asyncio.CancelledError:
                await asyncio.sleep(self._ending_s)
                self.ended_at[node.name] = self._mesh.now
                raise

        return node.call(node.coordinator.singleton, "work", work, **options)

    async def until_begun(self, *names, within_s=5.0):
        await self._mesh.until(lambda: self.begun == list(names), within_s, f"{names} have begun")


async def holder_and_next(mesh, work, **settings):
    """The node "first" does the work, and the hub waits for it."""
    hub, first = await hub_of(mesh), await mesh.node("first", **settings)
    held = await work.offer(first)
    await work.until_begun("first")
    await work.offer(hub)
    return first, held, hub


# -- taking over -------------------------------------------------------------------------------------------------------


@directed
async def test_the_next_holder_waits_as_long_as_the_last_one_relies_on_its_lease(mesh):
    work = Work(mesh)
    await holder_and_next(mesh, work, timings=LONG_VALIDITY)
    await asyncio.sleep(0.5)
    cut_at = mesh.now
    mesh.cut("first")
    await work.until_begun("first", "hub", within_s=9.5)  # before the lease runs out
    await asyncio.sleep(1.0)
    assert cut_at + 4.0 < work.stepped_at["first"] < work.began_at["hub"]


@pytest.mark.parametrize("fault", ["kill", "restart"])
@directed
async def test_work_of_a_process_that_has_ended_is_taken_over_before_its_lease_runs_out(mesh, fault):
    work = Work(mesh)
    first, _, _ = await holder_and_next(mesh, work)
    ended_at = mesh.now
    mesh.kill("first")
    deadline = ended_at + 2.0
    if fault == "restart":  # the port answers again, so only the new process can report the end of the old one
        await first.start()
        await first.call(first.network.registry.wait_for_nodes, 2)
        deadline = mesh.now + 1.0
    await work.until_begun("first", "hub")
    assert ended_at + VALIDITY_S < work.began_at["hub"] < deadline


@directed
async def test_a_node_that_offers_work_later_clears_the_entry_of_a_dead_holder(mesh):
    work, hub, first = Work(mesh), await hub_of(mesh), await mesh.node("first")
    await work.offer(first)
    await work.until_begun("first")
    await hub.call(hub.coordinator.singleton, "other", lambda: None)  # it follows the nodes from now on
    mesh.kill("first")
    await asyncio.sleep(2.5)
    await work.offer(hub)
    await work.until_begun("first", "hub", within_s=1.5)


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["kill", "restart"])
@directed
async def test_a_node_that_ends_while_it_waits_for_work_holds_up_nobody_behind_it(mesh, fault):
    work, hub = Work(mesh), await hub_of(mesh)
    first, second = await mesh.node("first"), await mesh.node("second")
    held = await work.offer(first)
    await work.until_begun("first")
    for node in (second, hub):
        await work.offer(node, ttl_s=50.0)
    mesh.kill("second")
    if fault == "restart":
        await second.start()
    await asyncio.sleep(3.0)  # no node comes or goes after this
    await first.call(held.stop)
    await work.until_begun("first", "hub", within_s=0.5)


@pytest.mark.slow
@directed
async def test_the_entry_of_a_dead_holder_is_cleared_once_the_store_answers_again(mesh):
    work, hub = Work(mesh), await hub_of(mesh)
    for name in ("first", "second"):
        await work.offer(await mesh.node(name, voter=False), ttl_s=50.0)
    await work.until_begun("first")
    hub.host.disk.conditions.write_error = 1.0
    mesh.kill("first")
    await asyncio.sleep(12.0)  # no node comes or goes after this
    hub.host.disk.conditions.write_error = 0.0
    await work.until_begun("first", "second", within_s=15.0)


@directed
async def test_a_node_that_was_in_a_minority_takes_over_once_it_can_tell_who_is_dead(mesh):
    work, _ = Work(mesh), await hub_of(mesh)
    first, second = await mesh.node("first"), await mesh.node("second")
    for node in (first, second):
        await work.offer(node, ttl_s=50.0)
    await asyncio.sleep(6.0)  # all three become voters
    with mesh.partition("second"):
        await mesh.until(lambda: second.coordinator.status().has_majority is False, 5.0)
        mesh.kill("first")
    await work.until_begun("first", "second", within_s=15.0)


@directed
async def test_stopped_work_moves_on_as_soon_as_it_has_ended_and_no_sooner(mesh):
    work = Work(mesh, ending_s=1.0)
    first, held, _ = await holder_and_next(mesh, work)
    assert held.is_running
    await first.call(held.stop)
    assert ("first" in work.ended_at, held.is_running, held.is_offered) == (True, False, False)
    await work.until_begun("first", "hub")
    assert 0 < work.began_at["hub"] - work.ended_at["first"] < VALIDITY_S / 2


@directed
async def test_work_pauses_while_its_lease_is_not_renewed_and_then_continues(mesh):
    work = Work(mesh)
    await hub_of(mesh)
    await work.offer(await mesh.node("first"))
    await work.until_begun("first")
    for _ in range(4):  # together the pauses are longer than the node tolerates
        await asyncio.sleep(1.5)
        assert mesh.now - work.stepped_at["first"] < 2 * STEP_S
        with mesh.paused("hub"):
            paused_at = mesh.now
            await asyncio.sleep(1.4)
            assert work.stepped_at["first"] < paused_at + VALIDITY_S
    assert (work.begun, work.ended_at) == (["first"], {})


async def keep_busy(mesh, name, for_s):
    """Let a node compute for 0.7 s at a time."""
    until = mesh.now + for_s
    while mesh.now < until:
        with mesh.paused(name):
            await asyncio.sleep(0.7)
        await asyncio.sleep(0.0005)


async def holder_under_a_slow_leader(mesh, work):
    first, _, _ = await holder_and_next(mesh, work)
    await keep_busy(mesh, "hub", 7.0)
    return first


@directed
async def test_work_continues_under_a_slow_leader_and_the_next_holder_waits_longer(mesh):
    work = Work(mesh)
    first = await holder_under_a_slow_leader(mesh, work)
    before = len(work.steps)
    await keep_busy(mesh, "hub", 2.0)
    assert len(work.steps) - before >= 2.0 / STEP_S
    assert "to renew a lease" in first.incidents("slow_lease")[0]
    killed_at = mesh.now
    mesh.kill("first")
    await work.until_begun("first", "hub", within_s=9.0)
    assert work.began_at["hub"] - killed_at > 4 * VALIDITY_S


@pytest.mark.slow
@directed
async def test_a_take_over_is_quick_again_once_the_leader_is(mesh):
    work = Work(mesh)
    await holder_under_a_slow_leader(mesh, work)
    await asyncio.sleep(12.0)
    mesh.kill("first")
    await work.until_begun("first", "hub", within_s=2.0)


@pytest.mark.slow
@directed
async def test_two_outages_in_a_row_delay_a_take_over_only_as_long_as_the_holder_has_promised(mesh):
    work = Work(mesh)
    first, _, _ = await holder_and_next(mesh, work)
    for _ in range(2):
        with mesh.paused("hub"):
            await asyncio.sleep(1.3)
        await asyncio.sleep(0.03)
    await asyncio.sleep(8.0)
    assert (work.begun, bool(first.incidents("slow_lease"))) == (["first"], True)
    mesh.kill("first")
    await work.until_begun("first", "hub", within_s=2.0)


@pytest.mark.sweep
@pytest.mark.parametrize("outages", [2, 3, 5])
@directed
async def test_separate_outages_do_not_delay_a_take_over(mesh, outages):
    work = Work(mesh)
    first, _, _ = await holder_and_next(mesh, work)
    for _ in range(outages):
        with mesh.paused("hub"):
            await asyncio.sleep(2.0)
        await asyncio.sleep(0.4)
    assert first.incidents("slow_lease") == []
    mesh.kill("first")
    await work.until_begun("first", "hub", within_s=2.0)


@directed
async def test_elections_in_a_row_do_not_count_as_a_slow_store(mesh):
    work = Work(mesh)
    await three_voters(mesh)
    first = await mesh.node("first", voter=False)
    await work.offer(first)
    await work.until_begun("first")
    store = node_of(first.network).state_host.strong.client
    for _ in range(4):
        # Each voter is alone, but the holder reaches them all.
        with mesh.rules(*between(["hub"], ["b", "c"]), *between(["b"], ["c"])):
            await asyncio.sleep(3.0)
        # The next outage begins when the waiting renewal has been answered, and before another is sent.
        await first.call(store.renew, [], 10.0)
        await asyncio.sleep(0.03)
    await asyncio.sleep(3.0)
    assert first.incidents("slow_lease") == []


@directed
async def test_work_survives_a_blocked_event_loop(mesh):
    work = Work(mesh)
    await holder_and_next(mesh, work)
    with mesh.paused("first"):
        await asyncio.sleep(4.0)
    await asyncio.sleep(1.0)
    assert (work.begun, work.ended_at) == (["first"], {})
    assert mesh.now - work.stepped_at["first"] < 2 * STEP_S


@directed
async def test_a_node_that_stays_cut_off_cancels_its_work_and_offers_it_again_later(mesh):
    work = Work(mesh)
    await hub_of(mesh)
    held = await work.offer(await mesh.node("first"))
    await work.until_begun("first")
    with mesh.partition("first"):
        await mesh.until(lambda: work.ended_at and not held.is_running, 3.0, "the work is cancelled")
    await work.until_begun("first", "first", within_s=15.0)


@directed
async def test_work_that_has_had_a_timeout_still_takes_no_step_without_its_lease(mesh):
    await hub_of(mesh)
    first, held = await mesh.node("first"), []

    async def work(term):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.Event().wait()
        while True:
            held.append(term.is_held)
            await asyncio.sleep(STEP_S)

    offer = await first.call(first.coordinator.singleton, "work", work)
    await mesh.until(lambda: held, 5.0)
    mesh.cut("first")
    await mesh.until(lambda: not offer.is_running, 3.0)
    assert all(held)


@directed
async def test_work_that_outlasts_its_lease_is_reported_once(mesh):
    work = Work(mesh, ending_s=6.0)
    await hub_of(mesh)
    first = await mesh.node("first")
    await work.offer(first, ttl_s=4.0)
    await work.until_begun("first")
    mesh.cut("first")
    await asyncio.sleep(3.0)
    assert first.incidents("work_goes_on") == []
    await mesh.until(lambda: work.ended_at, 10.0)
    assert len(first.incidents("work_goes_on")) == 1


@directed
async def test_work_that_has_returned_is_done_while_its_node_is_up(mesh):
    hub, first, done = await hub_of(mesh), await mesh.node("first"), []
    for node in (first, hub):
        await node.call(node.coordinator.singleton, "work", lambda name=node.name: done.append(name))
    await asyncio.sleep(3.0)
    assert done == ["first"]
    await first.leave()
    await mesh.until(lambda: done == ["first", "hub"], 1.0)


@directed
async def test_work_that_fails_is_restarted_with_backoff(mesh):
    hub, times = await hub_of(mesh), []

    def fail():
        times.append(mesh.now)
        raise ValueError("no such printer")

    await hub.call(hub.coordinator.singleton, "work", fail)
    await mesh.until(lambda: len(times) == 4, 10.0)
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([1.0, 2.0, 4.0], abs=0.2)
    assert "ValueError: no such printer" in hub.incidents("work_failed")[0]


@directed
async def test_work_that_has_failed_frees_its_local_variables(mesh):
    references = []

    async def fail():
        model = Work(mesh)
        references.append(weakref.ref(model))
        raise ValueError("out of order")

    hub = await hub_of(mesh)
    await hub.call(hub.coordinator.singleton, "work", fail)
    await mesh.until(lambda: hub.incidents("work_failed"), 1.0)
    assert references[0]() is None


@directed
async def test_an_offer_that_is_cancelled_is_withdrawn(mesh):
    hub, done = await hub_of(mesh), []

    async def offer_and_cancel():
        offering = asyncio.create_task(hub.coordinator.singleton("work", lambda: done.append(True)))
        await asyncio.sleep(0)
        offering.cancel()

    await hub.call(offer_and_cancel)
    await asyncio.sleep(1.0)
    assert done == []


@directed
async def test_holders_of_locks_elections_and_work_are_listed(mesh):
    hub = await hub_of(mesh)
    lock = await hub.call(hub.coordinator.lock("door").acquire)
    hub.call(hub.coordinator.lock("door").acquire)
    await hub.call(hub.coordinator.every, 10, print, name="report")
    await hub.call(hub.coordinator.keyed, "accounts", lambda key, state: None)
    await asyncio.sleep(0.5)
    door, report = sorted(await hub.call(hub.coordinator.holders), key=lambda holder: holder.name)
    assert (door.kind, door.name, door.fencing_token, door.waiting) == ("lock", "door", lock.fencing_token, 1)
    assert (report.kind, report.name, report.value, report.waiting) == ("work", "report", b"hub", 0)


@directed
async def test_a_lock_that_is_lost_is_named_and_one_that_is_released_is_not(mesh):
    hub = await hub_of(mesh)
    await hub.call((await hub.call(hub.coordinator.lock("gate", ttl_s=0.5).acquire)).release)
    await hub.call(hub.coordinator.lock("door", ttl_s=0.5).acquire)
    with mesh.paused("hub"):
        await asyncio.sleep(0.6)
    await asyncio.sleep(0.1)
    (reason,) = hub.incidents("lease_lost")
    assert "the lock 'door'" in reason


def test_the_validity_of_a_renewal_grows_with_the_failure_timeout_of_the_mesh():
    assert [validity_s_of(dead_after_s) for dead_after_s in (1.0, 2.0, 8.0)] == pytest.approx([0.6, 0.6, 2.4])


def test_work_gets_its_term_only_if_it_asks_for_it():
    works = (lambda term: term, lambda: "none", lambda other="own": other, lambda **options: options)
    assert [with_term(work)("term") for work in works] == ["term", "none", "own", {}]
    for wrong, reason in (("work", "must be a function"), (lambda: (yield), "is a generator function")):
        with pytest.raises(zmesh.UsageError, match=reason):
            with_term(wrong)


# -- maintenance -------------------------------------------------------------------------------------------------------


@directed
async def test_a_node_in_maintenance_begins_no_work_until_that_is_over(mesh):
    work, hub = Work(mesh), await hub_of(mesh)
    await hub.call(hub.network.set_maintenance, True)
    await work.offer(hub)
    await asyncio.sleep(1.0)
    assert work.begun == []
    await hub.call(hub.network.set_maintenance, False)
    await work.until_begun("hub", within_s=1.0)
    await hub.call(hub.coordinator.singleton, "other", lambda: work.begun.append("other"))
    await work.until_begun("hub", "other", within_s=1.0)


@directed
async def test_stopped_work_stays_stopped_after_maintenance(mesh):
    work, hub = Work(mesh), await hub_of(mesh)
    held = await work.offer(hub)
    await work.until_begun("hub")
    await hub.call(held.stop)
    for is_on in (True, False):
        await hub.call(hub.network.set_maintenance, is_on)
        await asyncio.sleep(1.0)
    assert work.begun == ["hub"]


@directed
async def test_a_drain_waits_until_work_has_ended(mesh):
    work, hub = Work(mesh, ending_s=3.0), await hub_of(mesh)
    await work.offer(hub)
    await work.until_begun("hub")
    left = await hub.call(hub.network.drain, 2.0)
    assert (bool(left), left.work) == (True, 1)
    assert not await hub.call(hub.network.drain, 2.0)
    assert "hub" in work.ended_at


@directed
async def test_a_node_leaves_although_its_work_does_not_end(mesh, caplog):
    work, hub = Work(mesh, ending_s=1000.0), await hub_of(mesh)
    await work.offer(hub)
    await work.until_begun("hub")
    await hub.leave()
    assert "this node is shutting down with work still running: work" in caplog.text


# -- periodic work -----------------------------------------------------------------------------------------------------


class Runs(list):
    """When a function has begun, in seconds since this was made. The first runs take ``durations_s``."""

    def __init__(self, mesh, *durations_s):
        self._mesh, self._since, self._durations_s = mesh, mesh.now, list(durations_s)

    async def run(self):
        self.append(self._mesh.now - self._since)
        await asyncio.sleep(self._durations_s.pop(0) if self._durations_s else 0.0)

    async def are_at(self, *times_s):
        await self._mesh.until(lambda: len(self) >= len(times_s), times_s[-1] + 1.0, f"runs at {times_s}")
        assert self == pytest.approx(times_s, abs=0.15)


@directed
async def test_runs_keep_their_schedule_and_missed_ones_are_skipped_and_counted(mesh):
    hub = await hub_of(mesh)
    runs = Runs(mesh, 0.5, 2.5)
    await hub.call(hub.coordinator.every, "1s", runs.run)
    await runs.are_at(1.0, 2.0, 5.0, 6.0)
    (reason,) = hub.incidents("runs_left_out")
    assert "skipped 2 runs of run" in reason


@directed
async def test_a_run_that_fails_is_reported_and_the_next_one_is_in_time(mesh):
    hub = await hub_of(mesh)
    runs = Runs(mesh)

    async def fail():
        await runs.run()
        raise ValueError("no paper")

    await hub.call(hub.coordinator.every, 0.5, fail)
    await runs.are_at(0.5, 1.0, 1.5)
    assert hub.incidents("work_failed")[0] == "fail has failed: ValueError: no paper"


@pytest.mark.parametrize(("leaves_at_s", "times_s"), [(2.7, (2.0, 4.0, 6.0)), (2.3, (2.0, 2.4, 4.0))])
@directed
async def test_the_next_node_keeps_the_schedule_and_repeats_only_an_interrupted_run(mesh, leaves_at_s, times_s):
    hub, first = await hub_of(mesh), await mesh.node("first")
    await first.call(first.network.state.strong("key").get)  # it has found the store
    runs = Runs(mesh, 0.5)
    held = await first.call(first.coordinator.every, 2.0, runs.run)
    await hub.call(hub.coordinator.every, 2.0, runs.run)
    await asyncio.sleep(leaves_at_s)
    await first.call(held.stop)
    await runs.are_at(*times_s)


@directed
async def test_a_clock_that_is_set_back_delays_no_run(mesh):
    hub = await hub_of(mesh)
    runs = Runs(mesh)
    held = await hub.call(hub.coordinator.every, 1.0, runs.run)
    await runs.are_at(1.0)
    hub.host.clock.step_wall(-3600.0)
    await runs.are_at(1.0, 2.0, 3.0)
    await asyncio.sleep(0.1)
    await hub.call(held.stop)
    hub.host.clock.step_wall(-3600.0)
    runs = Runs(mesh)
    await hub.call(hub.coordinator.every, 1.0, runs.run)
    await runs.are_at(1.0, 2.0)
    assert hub.incidents("runs_left_out") == []


# -- work that blocks, hangs or ends its process -----------------------------------------------------------------------


def problems(node, kind):
    return [each.reason for each in node.network.problems() if each.kind == kind]


def block(node, for_s):
    """Let the present step of the node's event loop take so long."""
    node.host.clock.reached(node.host.now + for_s)
    node.host.spend(for_s)


async def offer(node, kind, function, interval_s=1.0, **options):
    if kind == "singleton":
        return await node.call(node.coordinator.singleton, "job", function, **options)
    return await node.call(node.coordinator.every, interval_s, function, name="job", **options)


@pytest.mark.parametrize("kind", ["singleton", "every"])
@directed
async def test_work_that_crashes_its_process_is_delayed_and_named(mesh, kind):
    await hub_of(mesh)
    node, begun = await mesh.node("first"), []

    async def hang():
        begun.append(mesh.now)
        await asyncio.Event().wait()

    for count in range(1, 4):
        await offer(node, kind, hang)
        await mesh.until(lambda count=count: len(begun) == count, 5.0)
        await node.start()
    await offer(node, kind, hang)
    await asyncio.sleep(4.0)
    assert [later - earlier < 3.0 for earlier, later in pairwise(begun)] == [True, False]
    (reason,) = problems(node, "work_put_off")
    assert "job is in crash backoff" in reason
    assert "3 consecutive attempts" in reason
    assert len(node.incidents("runs_left_out")) == (kind == "every")


@directed
async def test_kills_do_not_add_up_if_the_work_has_run_well_between_them(mesh):
    await hub_of(mesh)
    node, begun = await mesh.node("first"), []

    async def serve():
        begun.append(mesh.now)
        await asyncio.Event().wait()

    for count, is_killed in enumerate((True, True, False, True, True), 1):
        await offer(node, "singleton", serve)
        await mesh.until(lambda count=count: len(begun) == count, 5.0)
        if not is_killed:
            await asyncio.sleep(5.0)
            await node.leave()
        await node.start()


@pytest.mark.parametrize("kind", ["singleton", "every"])
@directed
async def test_drains_and_cuts_do_not_count_against_work(mesh, kind):
    await hub_of(mesh)
    node, begun = await mesh.node("first"), []

    async def hang():
        begun.append(mesh.now)
        await asyncio.Event().wait()

    held = await offer(node, kind, hang)
    await mesh.until(lambda: begun, 2.0)
    with mesh.partition("first"):
        await mesh.until(lambda: not held.is_running, 5.0)
    for count in (2, 3):
        await mesh.until(lambda count=count: len(begun) == count, 5.0)
        await node.leave()
        await node.start()
        await offer(node, kind, hang)
    await mesh.until(lambda: len(begun) == 4, 2.0)
    assert node.incidents("work_put_off") == []


@pytest.mark.parametrize("kind", ["singleton", "every"])
@directed
async def test_work_that_has_ended_is_done_although_it_blocked_beyond_its_lease(mesh, kind):
    await hub_of(mesh)
    node, begun = await mesh.node("first"), []

    def back_up():
        begun.append(mesh.now)
        if len(begun) == 1:
            mesh.cut("first")  # so that nothing of this step reaches the store while the lease lasts
            block(node, 1.0)

    await offer(node, kind, back_up, interval_s=6.0, ttl_s=0.5)
    await mesh.until(lambda: begun, 7.0)
    await asyncio.sleep(1.0)
    mesh.heal()
    await asyncio.sleep(4.0)
    assert len(begun) == 1


@directed
async def test_work_that_blocks_beyond_its_lease_and_never_ends_is_delayed(mesh):
    hub = await hub_of(mesh)

    async def compute():
        block(hub, 1.5)
        await asyncio.sleep(1.0)

    await offer(hub, "singleton", compute, ttl_s=1.0)
    await mesh.until(lambda: problems(hub, "work_put_off"), 5.0)


@directed
async def test_the_next_node_waits_for_a_run_that_blocks_its_node_and_says_so(mesh):
    hub, first = await hub_of(mesh, timings=LONG_VALIDITY), await mesh.node("first", timings=LONG_VALIDITY)
    runs = Runs(mesh, 0.5)
    for node in (first, hub):
        await node.call(node.coordinator.every, 8.0, runs.run, ttl_s=1.0)
    await mesh.until(lambda: runs, 9.0)
    with mesh.paused("first"):
        await mesh.until(lambda: problems(hub, "work_goes_on"), 6.0)
        assert "run is still running on first after its lease expired" in problems(hub, "work_goes_on")[0]
        assert len(runs) == 1
    await mesh.until(lambda: not problems(hub, "work_goes_on"), 3.0)


@directed
async def test_a_run_that_hangs_is_a_problem_until_it_ends(mesh):
    hub = await hub_of(mesh)
    runs = Runs(mesh, 1.0)
    await hub.call(hub.coordinator.every, 0.5, runs.run)
    await mesh.until(lambda: problems(hub, "run_overdue"), 1.2)
    await mesh.until(lambda: not problems(hub, "run_overdue"), 1.0)


@directed
async def test_a_run_that_awaits_a_cancelled_task_has_failed_and_is_not_repeated(mesh):
    hub = await hub_of(mesh)
    runs = Runs(mesh)

    async def fail():
        await runs.run()
        raise asyncio.CancelledError

    await hub.call(hub.coordinator.every, 0.4, fail)
    await runs.are_at(0.4, 0.8)
    assert "CancelledError" in problems(hub, "work_failed")[0]


@pytest.mark.parametrize("goes_on", [True, False])
@directed
async def test_a_run_that_cancels_its_own_task_is_not_repeated(mesh, goes_on):
    hub = await hub_of(mesh)
    runs = Runs(mesh)

    async def cancel():
        await runs.run()
        asyncio.current_task().cancel()
        if goes_on:
            await asyncio.sleep(0.01)

    await hub.call(hub.coordinator.every, 0.4, cancel)
    await runs.are_at(0.4, 0.8, 1.2)
    assert bool(problems(hub, "work_failed")) == goes_on


@pytest.mark.parametrize("caught", [(), ExceptionGroup])
@directed
async def test_a_run_whose_task_group_fails_is_not_repeated(mesh, caught):
    hub = await hub_of(mesh)
    runs = Runs(mesh)

    async def fail():
        await runs.run()
        raise ValueError

    async def fetch_all():
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        except caught:
            return

    await hub.call(hub.coordinator.every, 0.4, fetch_all)
    await runs.are_at(0.4, 0.8)
    assert bool(problems(hub, "work_failed")) == (not caught)


@directed
async def test_work_says_that_it_waits_for_the_store_and_whom_to_start(mesh):
    hub, first = await hub_of(mesh), await mesh.node("first")
    await Work(mesh).offer(first)
    mesh.kill("hub")
    await mesh.until(lambda: any("hub" in reason for reason in problems(first, "work_waits")), 6.0)
    await hub.start()
    await mesh.until(lambda: not problems(first, "work_waits"), 6.0)


def test_intervals_are_seconds_or_have_a_unit():
    seconds = {0.1: 0.1, "30s": 30, " 1.5 m": 90, "2h": 7200, "366d": 366 * 86_400, "1w": 7 * 86_400}
    assert {interval: parse_interval(interval) for interval in seconds} == seconds


@pytest.mark.parametrize("interval", [0.09, "367d", True, None, "10", "10ms", float("nan")])
def test_other_intervals_are_refused(interval):
    with pytest.raises(zmesh.UsageError, match="the interval must be"):
        parse_interval(interval)
