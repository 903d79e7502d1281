"""``LossReporter`` counts every loss, and limits the rate of each kind of warning."""

from __future__ import annotations

import pytest

from zmesh.patterns.machine.loss_reporter import LossReporter

FULL = "%(owner)s dropped %(count)d of %(total)d at %(limit)s"
LATE = "%(count)d were late"


def test_each_kind_of_loss_is_logged_once_per_minute_with_its_new_losses(caplog: pytest.LogCaptureFixture) -> None:
    losses = LossReporter()
    losses.owner = "Proxy"
    losses.add(FULL, limit=1)
    losses.add(FULL, 2, limit=5)
    assert (losses.total, caplog.messages) == (3, [])
    losses.report(0.0)
    losses.add(FULL, 4, limit=5)
    losses.add(LATE)
    losses.report(59.9)
    assert caplog.messages == ["Proxy dropped 3 of 3 at 5", "1 were late"]
    losses.report(60.0)
    losses.report(1000.0)
    assert caplog.messages[2:] == ["Proxy dropped 4 of 8 at 5"]


def test_flushing_logs_only_unreported_losses(caplog: pytest.LogCaptureFixture) -> None:
    losses = LossReporter()
    losses.add(FULL, 0)
    losses.add(LATE)
    losses.report(0.0)
    losses.flush()
    losses.add(LATE, 2)
    losses.flush()
    losses.flush()
    assert caplog.messages == ["1 were late", "2 were late"]
