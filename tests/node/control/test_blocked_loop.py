"""The control thread names the line that blocks the event loop."""

import threading

from tests.support.real_meshes import in_loop
from zmesh.base.incidents import IncidentLog
from zmesh.node.control.health import BLOCKED_CHECKS, FREE_S, BlockedLoopDetector
from zmesh.transport.interfaces import SharedPlaneState


@in_loop
async def test_code_that_blocks_the_loop_is_a_problem_until_the_loop_has_been_free_for_long():
    log = IncidentLog(lambda _: None)
    state = SharedPlaneState()
    begun = threading.Event()
    release = threading.Event()

    def wait_for_a_slow_service():
        begun.set()
        release.wait()

    thread = threading.Thread(target=wait_for_a_slow_service)
    thread.start()
    begun.wait()
    watch = BlockedLoopDetector(log, state, thread.ident, least_wait_s=0.0)
    for _ in range(3 * BLOCKED_CHECKS):
        watch.check(slowdown=4.0)
    under_overload = log.problems()
    for _ in range(BLOCKED_CHECKS + 2 * FREE_S):
        watch.check()
    found = log.problems()
    release.set()
    thread.join()
    assert under_overload == []
    assert [problem.source.rpartition(" ")[2] for problem in found] == ["(wait_for_a_slow_service)"]
    for _ in range(FREE_S):
        assert log.problems()
        state.loop_ticks += 1
        watch.check()
    assert log.problems() == []
