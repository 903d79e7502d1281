"""A node keeps nothing of the clients that were attached to it."""

import pytest

import zmesh
from tests.support.census import census
from tests.support.real_meshes import config

CLIENTS = 6
# asyncio drops cancelled timers in batches, and a node remembers when its loop was late.
BY_TIME = {"TimerHandle", "_UnixSelectorEventLoop._scheduled", "LoopWatch._blocks"}


@zmesh.function
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.slow
def test_ten_times_as_many_clients_leave_no_more_objects(make_worker):
    worker = make_worker()
    worker.serve(double)
    counts = []
    for clients in CLIENTS, 9 * CLIENTS:
        for number in range(clients):
            with zmesh.connect(config(worker.home, None)) as mesh:
                assert mesh.remote(double)(number) == 2 * number
        counts.append(census())
    worker.check_clients_have_left(10 * CLIENTS)
    growing = {name for name, growth in (counts[1] - counts[0]).items() if growth >= 8 * CLIENTS}
    assert growing - BY_TIME == set()
