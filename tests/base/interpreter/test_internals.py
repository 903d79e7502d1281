"""A Python that lacks a private name of asyncio refuses jobs, and still serves calls."""

from __future__ import annotations

import _asyncio
import asyncio
import concurrent.futures.thread
import dis
import logging
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import zmesh
from tests.support.real_meshes import config, in_loop
from zmesh.base.interpreter.internals import check_replay_support

REMOVALS = {
    "Task._fut_waiter": lambda patch: patch.setattr(_asyncio, "Task", object),
    "_GatheringFuture": lambda patch: patch.delattr(asyncio.tasks, "_GatheringFuture"),
    "fs of as_completed": lambda patch: patch.setattr(asyncio.tasks, "as_completed", lambda awaitables: None),
    "RAISE_VARARGS": lambda patch: patch.setattr(dis, "opmap", {}),
    "function asyncio.sleep": lambda patch: patch.setattr(asyncio.sleep, "__module__", "_asyncio"),
    "function asyncio.wait_for": lambda patch: patch.setattr(asyncio.wait_for, "__module__", "asyncio.waiting"),
    "function asyncio.Condition.wait": lambda patch: patch.delattr(asyncio.Condition, "wait"),
}


async def double(number: int) -> int:
    return 2 * number


@in_loop
async def test_jobs_are_refused_if_python_lacks_a_name_that_replay_needs(tmp_path: Path) -> None:
    async with zmesh.AgentNetwork(config(tmp_path, "desk")) as network:
        for name, remove in REMOVALS.items():
            with pytest.MonkeyPatch.context() as patch:
                remove(patch)
                with pytest.raises(zmesh.ConfigurationError, match=f"jobs of lost cannot run .*{name}.*upgrade zmesh"):
                    await network.serve(zmesh.function(durable=True)(lambda: None), name="lost")
                await network.serve(double)
        assert await network.remote("double")(2) == 4
        assert not network.registry.agents("lost")


def test_function_of_asyncio_that_a_library_has_replaced_does_not_refuse_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    monkeypatch.setattr(asyncio.Event, "wait", lambda _event: None)
    check_replay_support("double")


def test_this_python_has_the_private_locks_that_a_fork_takes() -> None:
    """Without them, ``zmesh/base/lazy.py`` silently protects a fork less."""
    assert {"_lock", "_global_shutdown_lock"} <= {*vars(logging), *vars(concurrent.futures.thread)}
