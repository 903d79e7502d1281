"""Health checks: an agent whose check fails is not chosen by capability until the check passes again.

One failure is enough to make an agent unhealthy, and one success to make it healthy again. A check that should tolerate
single failures must count them itself. An agent with a check is unhealthy until the check has passed once, so that
nothing reaches it by capability before it is ready.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Final

from msgspec import Struct

from zmesh.base.agent_names import AgentNames
from zmesh.base.model import is_number
from zmesh.base.process.tasks import Tasks
from zmesh.base.public import exported_from
from zmesh.errors import ConfigurationError

logger = logging.getLogger("zmesh.registry.health")


# The wait for a cancelled check is limited, so that a check that ignores cancellation cannot block the shutdown.
STOP_TIMEOUT_S: Final = 1.0

Check = Callable[[], Awaitable[bool | None] | bool | None]


@exported_from("zmesh")
class HealthCheck(Struct, frozen=True):
    """A function that says whether an agent is healthy, and how often it is called. Raises ``ConfigurationError``.

    ``check()`` is a function or a coroutine function. The agent is unhealthy if it raises, returns False, or takes
    longer than ``timeout_s``, which cancels the check. It runs on the event loop, which a plain function blocks. The
    next check begins ``interval_s`` after the last one has ended.
    """

    check: Check
    """The function that reports whether the agent is healthy."""
    interval_s: float = 5.0
    """The interval between two checks."""
    timeout_s: float = 2.0
    """How long one check may take."""

    def __post_init__(self) -> None:
        if not callable(self.check):
            raise ConfigurationError(f"a health check must be a function without arguments, not {self.check!r:.100}")
        for name, value in (("interval_s", self.interval_s), ("timeout_s", self.timeout_s)):
            if not is_number(value) or not 0 < value < inf:
                raise ConfigurationError(f"{name}={value!r:.100} of a health check must be a positive, finite number")


class HealthMonitor:
    """Runs the health checks of this node's agents.

    ``changed`` is called after agents have become healthy or unhealthy: once for all changes in one tick of the loop.
    """

    def __init__(self, changed: Callable[[], None], tasks: Tasks, agent_names: AgentNames) -> None:
        self._names = agent_names
        self._changed = changed
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._notification: asyncio.Handle | None = None
        self._check_tasks: dict[int, asyncio.Task[None]] = {}
        self._healthy: dict[int, bool] = {}
        self._starting: set[int] = set()
        self._leaving: set[int] = set()

    def is_well(self, agent_id: int) -> bool:
        """Whether the agent is healthy: its last check, if any, has passed, and it is neither starting nor leaving."""
        return self._healthy.get(agent_id, True) and agent_id not in self._starting and agent_id not in self._leaving

    def is_starting(self, agent_id: int) -> bool:
        """Whether the agent's startup code is still running. Other nodes are not told of such an agent."""
        return agent_id in self._starting

    def begin_startup(self, agent_id: int) -> None:
        """Mark an agent as starting, until ``end_startup``. Call this before the agent is registered."""
        self._starting.add(agent_id)

    def end_startup(self, agent_id: int) -> None:
        self._starting.discard(agent_id)

    def set_leaving(self, agent_id: int, *, is_on: bool) -> None:
        """Mark a leaving agent as unhealthy, so that senders prefer its successor. The caller must announce this."""
        if is_on:
            self._leaving.add(agent_id)
        else:
            self._leaving.discard(agent_id)

    def watch(self, agent_id: int, health: HealthCheck | None) -> None:
        """Begin to check an agent, if it has a health check."""
        if health is not None:
            self._healthy[agent_id] = False
            run_checks = partial(self._check_loop, agent_id, health)
            self._check_tasks[agent_id] = self._tasks.supervise("health check of an agent", run_checks)

    async def forget(self, agent_id: int) -> None:
        """Stop checking an agent, and cancel a check that runs."""
        self._healthy.pop(agent_id, None)
        self._leaving.discard(agent_id)
        await self._stop(agent_id)

    async def close(self) -> None:
        """Stop all checks."""
        await asyncio.gather(*map(self._stop, list(self._check_tasks)))
        if self._notification is not None:
            self._notification.cancel()

    async def _stop(self, agent_id: int) -> None:
        task = self._check_tasks.pop(agent_id, None)
        if task is None:
            return
        task.cancel()
        _, running = await asyncio.wait((task,), timeout=STOP_TIMEOUT_S)
        if running:
            logger.warning("the health check of %s is still running after it was cancelled", self._names.of(agent_id))

    async def _check_loop(self, agent_id: int, health: HealthCheck) -> None:
        while True:
            # Unsupervised: ``_record_result`` reads its result.
            check_task = self._loop.create_task(_call(health.check))
            try:
                await asyncio.wait((check_task,), timeout=health.timeout_s)
                self._record_result(agent_id, check_task, health.timeout_s)
            finally:
                await _cancel_and_wait(check_task)
            await asyncio.sleep(health.interval_s)

    def _record_result(self, agent_id: int, check_task: asyncio.Task[bool], timeout_s: float) -> None:
        failure, error = _failure(check_task, timeout_s)
        is_well = failure is None
        if self._healthy[agent_id] is is_well:
            return
        self._healthy[agent_id] = is_well
        if is_well:
            logger.info("%s is healthy", self._names.of(agent_id))
        else:
            logger.warning("%s is unhealthy: its health check %s", self._names.of(agent_id), failure, exc_info=error)
        if self._notification is None:
            self._notification = self._loop.call_soon(self._notify)

    def _notify(self) -> None:
        self._notification = None
        self._changed()


async def _call(check: Check) -> bool:
    result = check()
    if inspect.isawaitable(result):
        result = await result
    return result is None or bool(result)


async def _cancel_and_wait(check_task: asyncio.Task[bool]) -> None:
    """Cancel a check that still runs, and ignore what it raises."""
    check_task.cancel()
    await asyncio.wait((check_task,))
    if not check_task.cancelled():
        check_task.exception()


def _failure(check_task: asyncio.Task[bool], timeout_s: float) -> tuple[str | None, BaseException | None]:
    """Return why a check has failed and its exception, if any. For a check that has passed, both are None."""
    if not check_task.done():
        return f"did not finish within {timeout_s:g} s", None
    if check_task.cancelled():
        return "was cancelled", None
    if (error := check_task.exception()) is not None:
        return f"raised {type(error).__name__}", error
    if not check_task.result():
        return "returned False", None
    return None, None
