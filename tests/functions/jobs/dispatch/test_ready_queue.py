"""The order in which free jobs are offered."""

from zmesh import MessagePriority
from zmesh.functions.jobs.dispatch.ready_queue import ReadyQueue


def test_jobs_leave_by_priority_and_then_in_their_order():
    queue = ReadyQueue()
    for job_id in "abc":
        queue.add(job_id, at_front=False)
    queue.add("resumed", at_front=True)
    queue.add("urgent", at_front=False, priority=MessagePriority.HIGH)
    queue.discard("b")
    queue.discard("unknown")
    assert [queue.pop() for _ in range(4)] == ["urgent", "resumed", "a", "c"]
    assert not queue
