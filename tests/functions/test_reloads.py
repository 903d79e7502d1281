"""Callers wait while a supervisor announces that it replaces all its workers."""

import asyncio

import pytest

import zmesh
from tests.functions.test_catalog import SETTLED_S, add, failure_of, took_s
from tests.support.meshes import simulated

pytestmark = pytest.mark.computes


async def announce(supervisor, prefix):
    agent = await supervisor.register_agent(1, metadata={"workers.reloading": prefix})
    await asyncio.sleep(SETTLED_S)
    return agent


@simulated
async def test_a_call_waits_for_the_new_worker_but_not_after_the_reload(mesh):
    a, b = await mesh.pair()
    await failure_of(a.remote(add)(1))
    agent = await announce(b, "b/worker-")
    calling = asyncio.ensure_future(a.remote(add)(1))
    await asyncio.sleep(10.0)
    await b.serve(add)
    assert await took_s(calling) < 1.0
    assert calling.result() == 2
    assert await took_s(failure_of(a.remote("absent", timeout_s=3.0)())) == pytest.approx(3.0, abs=0.1)
    assert await took_s(a.functions("absent")) == pytest.approx(30.0, abs=0.1)
    del agent.metadata["workers.reloading"]
    assert await took_s(failure_of(a.remote("absent")())) < 1.0


@simulated
async def test_the_workers_of_a_reload_do_not_wait_for_it(mesh):
    a, b = await mesh.pair()
    await announce(b, a.node_id)
    assert await took_s(failure_of(a.remote(add)(1), zmesh.UnknownFunction)) < 1.0
