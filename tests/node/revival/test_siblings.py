from zmesh.node.revival.siblings import Attempts


def test_failures_are_retried_with_backoff_and_at_least_once_per_minute():
    attempts = Attempts()
    delays = []
    for _ in range(8):
        attempts.add(100.0, "damaged")
        delays.append(attempts.retry_at - 100.0)
    assert delays == [1, 2, 4, 8, 16, 32, 60, 60]


def test_only_the_first_run_without_an_error_may_be_repeated_at_once():
    attempts = Attempts()
    attempts.add(100.0)
    assert attempts.retry_at <= 100.0
    attempts.add(100.0)
    assert attempts.retry_at > 100.0
