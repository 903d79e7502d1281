"""Options, lists, bulk changes and attempts of jobs, through both clients."""

import logging
from datetime import UTC, datetime, timedelta, timezone

import pytest

import zmesh
from tests.support.real_meshes import config, run


class Timestamp(datetime):
    """A subclass, like that of pandas."""


FUTURE = Timestamp(2090, 1, 1, tzinfo=timezone(timedelta(hours=2)))
OPTIONS = {"priority": zmesh.MessagePriority.LOW, "start_at": FUTURE, "time_limit_s": 7}
STORED = (zmesh.MessagePriority.LOW, FUTURE.timestamp() * 1000, 7)


@zmesh.function(durable=True)
async def bill() -> int:
    logging.getLogger("shop").warning("no price")
    return {}["price"]


@zmesh.function(durable=True, schedule="0 3 29 2 *")
async def leap() -> None:
    pass


def options_of(statuses):
    return [(each.priority, each.start_ms, each.time_limit_s) for each in statuses]


def test_a_blocking_client_manages_jobs(worker, mesh):
    worker.serve(leap, bill)
    mesh.remote(bill, **OPTIONS).spawn()
    mesh.remote("bill", **OPTIONS).spawn()
    assert mesh.jobs.spawn("bill", b"{}", job_id="one", owner="anna", **OPTIONS).is_new
    assert options_of(mesh.jobs.list("bill", since=datetime.min.replace(tzinfo=UTC), until=FUTURE)) == [STORED] * 3
    assert mesh.jobs.list(since=FUTURE) == mesh.jobs.list(id_prefix="x") == []
    assert mesh.jobs.counts()[0].delayed == mesh.jobs.cancel_all("bill", dry_run=True) == 3
    assert mesh.jobs.cancel_all(since=FUTURE) == 0
    assert mesh.jobs.cancel_all("bill", owner="anna") == mesh.jobs.retry_all(state="cancelled") == 1
    assert mesh.jobs.find("one").status().state == "queued"
    with pytest.raises(zmesh.UsageError, match="with a time zone"):
        mesh.jobs.list(since=FUTURE.replace(tzinfo=None))
    with pytest.raises(zmesh.UsageError, match="delay_s= applies only to jobs"):
        mesh.remote(bill, delay_s=5)()
    with pytest.warns(FutureWarning, match="timeout_s= applies to calls") as warned:
        job = mesh.remote("bill", timeout_s=30).spawn()
    assert [each.filename for each in warned] == [__file__]
    with pytest.raises(zmesh.HandlerFailed) as caught:
        job.result()
    (attempt,) = job.attempts()
    assert '{}["price"]' in attempt.traceback in caught.value.__notes__[0]
    assert [record.message for record in attempt.log] == ["no price"]
    worker.do(has_schedule(worker.network))
    assert [each.function for each in mesh.jobs.schedules()] == ["leap"]


async def has_schedule(network):
    await network.remote(leap).spawn()  # creates the store, so that each turn of the loop waits for a read
    while not await network.jobs.schedules():
        pass


def test_an_async_client_manages_jobs(worker):
    worker.serve(leap, bill)
    worker.do(has_schedule(worker.network))

    async def main():
        async with zmesh.AsyncClient(config(worker.home, None)) as mesh:
            await mesh.remote(bill, **OPTIONS).spawn()
            await mesh.jobs.spawn("bill", b"{}", **OPTIONS)
            assert options_of(await mesh.jobs.list("bill", until=FUTURE)) == [STORED] * 2
            assert await mesh.jobs.list(since=FUTURE) == []
            assert await mesh.jobs.cancel_all("bill", dry_run=True) == await mesh.jobs.cancel_all("bill") == 2
            with pytest.raises(zmesh.UsageError, match="time_limit_s= applies only to jobs"):
                await mesh.remote(bill, time_limit_s=5)()
            job = await mesh.remote(bill, delay_s=0.01).spawn()
            with pytest.raises(zmesh.HandlerFailed):
                await job.result()
            status = await job.status()
            assert status.start_ms - status.created_ms == 10
            assert [each.error_type for each in await job.attempts()] == ["KeyError"]
            assert await mesh.jobs.retry_all("bill", dry_run=True) == 1
            assert [each.function for each in await mesh.jobs.schedules()] == ["leap"]

    run(main())


def test_clients_log_an_unknown_function_of_a_bulk_change_themselves(worker, mesh, caplog):
    worker.serve(bill)
    mesh.remote(bill, **OPTIONS).spawn()

    async def main():
        async with zmesh.AsyncClient(config(worker.home, None)) as client:
            assert await client.jobs.retry_all("bil") == await client.jobs.cancel_all("bil") == 0

    run(main())
    assert mesh.jobs.retry_all("bill") == mesh.jobs.retry_all("bil") == mesh.jobs.cancel_all("bil") == 0
    own = [each.getMessage() for each in caplog.records if each.module == "stub"]
    assert [each.endswith("did you mean 'bill'?") for each in own] == [True] * 4
