"""The order in which a worker claims free jobs."""

import pytest

from zmesh.functions.jobs.workers.ready_queue import ReadyQueue

# Of two workers, the first prefers these jobs, and the second prefers those.
OWN = ["d", "e", "f"]
OTHERS = ["a", "b", "c"]


class Clock:
    now = 100.0

    def __call__(self):
        return self.now


def first_of_two():
    clock = Clock()
    queue = ReadyQueue(clock)
    queue.set_position(0, 2)
    return queue, clock


def add(queue, *job_ids):
    for job_id in job_ids:
        queue.add(job_id, at_front=False)


def drain(queue):
    order = []
    while queue:
        order.append(queue.pop())
    return order


@pytest.mark.parametrize("workers", [None, 0, 1])
def test_a_single_worker_takes_all_jobs_at_once_in_their_order(workers):
    queue = ReadyQueue(Clock())
    if workers is not None:
        queue.set_position(0, workers)
    add(queue, "a")
    assert queue.delay_s() == 0
    add(queue, "d", "b", "e")
    queue.add("resumed", at_front=True)
    queue.discard("b")
    queue.discard("unknown")
    assert drain(queue) == ["resumed", "a", "d", "e"]


def test_each_job_has_one_preferred_worker():
    for job_id in map(str, range(20)):
        queues = [ReadyQueue(Clock()) for _ in range(3)]
        for index, queue in enumerate(queues):
            queue.set_position(index, 3)
            add(queue, job_id)
        assert [queue.delay_s() for queue in queues].count(0) == 1


def test_the_job_of_another_worker_is_stolen_after_20_ms():
    queue, clock = first_of_two()
    add(queue, *OTHERS)
    queue.discard("c")
    delays = []
    for clock.now in 100.0, 100.015, 100.0199, 100.021:
        delays.append(queue.delay_s())
    assert delays == pytest.approx([0.02, 0.005, 0.001, 0.0])
    assert drain(queue) == ["a", "b"]


@pytest.mark.parametrize(("later_s", "order"), [(1.0, OWN + OTHERS), (1.01, OTHERS + OWN), (0.0, OWN + OTHERS)])
def test_own_jobs_overtake_others_by_at_most_a_second(later_s, order):
    queue, clock = first_of_two()
    add(queue, *OTHERS)
    clock.now += later_s
    add(queue, *OWN)
    assert queue.delay_s() == 0
    assert drain(queue) == order
