"""The window and the limits of the per-minute statistics."""

from zmesh.base.function_history import HistoryRecorder, HistoryTotals, MinuteRecord


def test_a_node_keeps_sixty_minutes_of_a_thousand_series():
    now = 0.0
    recorder = HistoryRecorder(lambda: now, lambda: round(1000 * now))
    for minute in range(100):
        for now in (60 * minute + 0.1, 60 * minute + 59.9):
            recorder.series("work", "calls").record(now)
    kept = [(record.minute, sum(record.durations.values())) for record in recorder.changes(0)]
    assert kept == [(minute, 2) for minute in range(40, 100)]
    for number in range(2000):
        recorder.series(str(number), "calls").record(now)
    assert len({record.function for record in recorder.changes(0)}) == 1000


def test_a_queue_of_jobs_keeps_its_length_until_a_worker_reports_another():
    totals = HistoryTotals()
    totals.add(5, MinuteRecord("work", "jobs", 5, {9: 1}, queue_peak=9, queue_last=4), None)
    totals.add(98, MinuteRecord("work", "jobs", 98, {9: 6}, queue_peak=6, queue_last=0), None)
    history = totals.history(("work", "jobs"), 100, [])
    assert history.queued == [4] * 57 + [6, 0, 0]
    assert history.finished == [0] * 57 + [6, 0, 0]
    assert history.start_ms == 41 * 60_000


def test_a_function_that_is_no_longer_served_is_forgotten_after_an_hour():
    totals = HistoryTotals()
    totals.add(5, MinuteRecord("work", "calls", 5, {9: 1}), None)
    totals.prune(64, [])
    assert totals.keys() == [("work", "calls")]
    totals.prune(65, [])
    assert totals.keys() == []
