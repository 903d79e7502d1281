"""The delays between the retries of jobs and steps."""

import asyncio
from collections import defaultdict
from itertools import pairwise

import pytest

import zmesh
from tests.support.jobs import serving
from tests.support.meshes import simulated
from zmesh.functions.jobs.options import checked_retry_policy
from zmesh.testing import FakeContext

pytestmark = pytest.mark.computes
KINDS = ["job", "step", "step of a call"]
STORE_S = 0.2


class Outage:
    """A function that always fails, with retries of one kind, and the times of its tries."""

    def __init__(self, mesh, kind, concurrency=None, **options):
        self.kind = kind
        self.times = defaultdict(list)

        async def upload(number: int) -> None:
            self.times[number].append(mesh.simulation.world.now)
            raise ConnectionError("the service is down")

        @zmesh.function(durable=True, concurrency=concurrency, **(options if kind == "job" else {}))
        async def work(context: zmesh.Context, number: int) -> None:
            await (upload(number) if kind == "job" else context.step_with(**options)(upload, number))

        self.work = work

    async def run(self, node, number=0):
        if self.kind == "step of a call":
            outcome = node.remote(self.work, timeout_s=10_000)(number)
        else:
            outcome = (await node.remote(self.work).spawn(number)).result()
        with pytest.raises(zmesh.HandlerFailed, match="the service is down"):
            await outcome

    def check_delays(self, expected, number=0):
        delays = [later - earlier for earlier, later in pairwise(self.times[number])]
        for delay_s, full_s in zip(delays, expected, strict=True):
            assert 0.75 * full_s <= delay_s <= full_s + STORE_S
        return delays


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("backoff_s", "expected"), [(None, [1, 2, 4]), (5, [5, 10, 20]), ((3, 7.5), [3, 6, 7.5])])
@simulated
async def test_delays_double_up_to_their_maximum(mesh, kind, backoff_s, expected):
    outage = Outage(mesh, kind, retries=3, backoff_s=backoff_s)
    await outage.run(await serving(mesh, outage.work))
    outage.check_delays(expected)


@pytest.mark.parametrize(("backoff_s", "longest_s"), [(None, 300), (0.5, 300), (900, 900), ((0.5, 0.5), 0.5)])
def test_default_maximum_is_five_minutes_or_the_first_delay(backoff_s, longest_s):
    policy = checked_retry_policy(10_000, backoff_s)
    delays = [policy.delay_ms(failures, "job") for failures in range(5000, 8000)]
    assert (min(delays), max(delays)) == pytest.approx((750 * longest_s, 1000 * longest_s), rel=0.0005, abs=1)


@pytest.mark.parametrize("kind", KINDS)
def test_jitter_spreads_retries_and_is_the_same_in_each_simulation(kind):
    runs = []

    @simulated
    async def run(mesh):
        outage = Outage(mesh, kind, retries=1, backoff_s=20)
        node = await serving(mesh, outage.work)
        await asyncio.gather(*(outage.run(node, number) for number in range(12)))
        runs.append([outage.check_delays([20], number)[0] for number in range(12)])

    run()
    run()
    assert runs[0] == runs[1]
    assert max(runs[0]) - min(runs[0]) > 2


@pytest.mark.parametrize("kind", ["job", "step"])
@simulated
async def test_long_backoff_needs_no_slot_and_survives_restarts(mesh, kind):
    outage = Outage(mesh, kind, concurrency=1, retries=1, backoff_s=100)
    node = await mesh.node("store")
    worker = mesh.program("worker", lambda network: network.serve(outage.work))
    jobs = [await node.remote(outage.work).spawn(number) for number in range(2)]
    await asyncio.sleep(5)
    assert list(outage.times) == [0, 1]
    for _ in range(2):
        worker.kill()
        worker.start()
        await asyncio.sleep(20)
    for number, job in enumerate(jobs):
        with pytest.raises(zmesh.HandlerFailed, match="the service is down"):
            await job.result()
        outage.check_delays([100], number)


@pytest.mark.parametrize(
    "backoff_s", [0, -1, True, "30", float("nan"), 4e8, (), (5, 4), (0, 5), (-1, 5), (1, None), (1, 4e8), (1, 2, 4)]
)
def test_invalid_backoff_is_refused(backoff_s):
    with pytest.raises(zmesh.UsageError, match="must be the first delay in seconds"):
        zmesh.function(durable=True, retries=1, backoff_s=backoff_s)


def test_backoff_without_retries_is_refused():
    with pytest.raises(zmesh.UsageError, match="add retries="):
        zmesh.function(durable=True, backoff_s=5)
    with pytest.raises(zmesh.UsageError, match="add retries="):
        FakeContext().step_with(backoff_s=5)
