"""How a slow Raft store stretches the timeout of a call."""

import pytest

from zmesh.state.strong.client.requests import CallTimeouts
from zmesh.state.strong.client.store import STARTUP_S

pytestmark = pytest.mark.computes


@pytest.mark.parametrize(("latency_s", "timeout_s"), [(0.01, 5), (0.5, 5), (1.0, 10), (2.5, 25), (4.0, 30)])
def test_default_timeout_grows_to_ten_times_the_latency(latency_s, timeout_s):
    timeouts = CallTimeouts(lambda: 0.0, relay_setup_s=lambda: 0.0, slowdown=lambda: 1.0)
    timeouts.latency_s = latency_s
    assert timeouts.remaining_s(timeouts.deadline(5.0, STARTUP_S)) == timeout_s
    assert timeouts.remaining_s(timeouts.deadline(5.0)) == 5


@pytest.mark.parametrize(("answered_at", "ends_at"), [(20, 50), (100, 130), (140, 155)])
def test_late_answers_restart_a_default_timeout_for_two_minutes(answered_at, ends_at):
    now = 0.0
    timeouts = CallTimeouts(lambda: now, relay_setup_s=lambda: 0.0, slowdown=lambda: 1.0)
    deadline = timeouts.deadline(5.0, STARTUP_S)
    now = answered_at
    timeouts.record_redirect(sent_at=now - 4, names_leader=False)
    assert now + timeouts.remaining_s(deadline) == ends_at
