"""``restart_after_every_step``: finds jobs that cannot be replayed, before a crash does.

A job is *blocked* when its code no longer makes the calls that its history has recorded. One kind of recorded outcome
is an *answer*: the user's input for which the job has asked.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from zmesh.base.public import exported_from
from zmesh.node.function_types import CallInfo


@exported_from("zmesh.testing")
async def restart_after_every_step(call: CallInfo) -> AsyncIterator[None]:
    """Middleware that restarts a job after each step, answer, sleep, spawn and result of a child.

        local_mesh.serve(report, chapter, middleware=[restart_after_every_step])
        assert local_mesh.remote(report).spawn("bees").result(timeout_s=30) == "done"

    Each restart replays the stored history. A job that would be blocked fails instead, so ``result()`` raises
    ``HandlerFailed`` with the reason. Concurrent steps finish before the restart, so no step runs twice, unless it has
    operations of its own. This works on any node, real or simulated.

    Args:
        call: The call, job or step that the middleware surrounds. zmesh supplies it.
    """
    # The import is local, because the core must load without ``zmesh.functions``.
    from zmesh.functions.jobs.execution import current_scope

    current = current_scope()
    if call.kind == "job" and current is not None:
        # The job calls ``restart_for_test`` after storing an outcome. ``hand_over`` then puts the job back into the
        # queue, with a grace period of 0 seconds.
        current.scope.attempt.is_replay_test = True
        current.scope.attempt.restart_for_test = partial(current.execution.hand_over, 0, waits_for_threads=False)
    yield
