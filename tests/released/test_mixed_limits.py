"""Concurrency keys and rate limits hold beside a real released worker. That of version 0.5.0 uses no dispatcher."""

import json
import signal
from itertools import pairwise
from typing import NamedTuple

import pytest

import zmesh
from tests.released.releases import COMMITS_WITH_CLIENTS
from tests.support.real_fixtures import source_of
from tests.tools.programs import PATIENCE_S, config_of, soon, start_node
from tests.tools.workers.applications import notes, write_app

RATE = 4
APP = f"""
import json

async def attempt(function, key, duration_s):
    began = time.monotonic()
    await asyncio.sleep(duration_s)
    note(json.dumps([began, time.monotonic(), function, key, zmesh.__file__]))

@zmesh.function(durable=True, concurrency=1, concurrency_key="key")
async def keyed(key: str) -> None:
    await attempt("keyed", key, 0.1)

@zmesh.function(durable=True, concurrency=1, concurrency_key="key", rate_limit="{RATE}/s")
async def limited(key: str) -> None:
    await attempt("limited", key, 0.1)
"""
FUNCTIONS = ["keyed", "limited"]


class Attempt(NamedTuple):
    began: float
    ended: float
    function: str
    key: str
    library: str


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMMITS_WITH_CLIENTS)
def test_keys_and_rates_hold_beside_a_released_worker(tmp_path, commit):
    source = source_of(commit, tmp_path)
    new_home = tmp_path / "new"
    old_home = tmp_path / "old"
    for home in new_home, old_home:
        home.mkdir(mode=0o700)
        write_app(home, APP)

    def attempts(function):
        found = (Attempt(*json.loads(line)) for line in notes(new_home) + notes(old_home))
        return sorted(each for each in found if each.function == function)

    def both_versions_run_jobs():
        earlier = len(attempts("keyed"))
        for job in [mesh.remote(function).spawn(key=key) for key in "aaaabbbbcccc" for function in FUNCTIONS]:
            job.result(PATIENCE_S)
        return all(len({each.library for each in attempts(function)[earlier:]}) == 2 for function in FUNCTIONS)

    with (
        start_node(new_home, "--name", "new", "--agent", "app") as new,
        zmesh.connect(config_of(new_home, request_timeout_s=PATIENCE_S)) as mesh,
    ):
        new.event("banner")
        joining = ["--join", new.type("invite")["join"]]
        for options in joining, []:
            with start_node(
                old_home, "--name", "old", "--agent", "app", *options, more={"PYTHONPATH": str(source)}
            ) as old:
                old.event("banner")
                soon(both_versions_run_jobs, "one version gets all jobs")
                old.signal(signal.SIGTERM)
                assert old.wait()[0] == 0

    for function in FUNCTIONS:
        for key in "abc":
            of_key = [each for each in attempts(function) if each.key == key]
            assert all(earlier.ended <= later.began for earlier, later in pairwise(of_key))
    starts = [each.began for each in attempts("limited")]
    assert min(later - earlier for earlier, later in zip(starts, starts[RATE:], strict=False)) >= 1
