"""A repair waits only while a path still delivers frames from before the gap."""

import pytest

from zmesh.messaging.protocol.arrivals import FrameArrivals, LastArrival


@pytest.mark.parametrize("path", ["socket", "link"])
@pytest.mark.parametrize(
    ("published_at_ms", "arrived_at", "until"), [(499, 10.1, 10.3), (500, 10.1, 10.15), (499, 11.4, 11.5)]
)
def test_an_earlier_frame_on_either_path_postpones_the_repair_up_to_a_limit(path, published_at_ms, arrived_at, until):
    arrivals = FrameArrivals()
    gap = arrivals.new_gap(10.0, 7, controls_sent_at_ms=500)
    setattr(arrivals, path, LastArrival(published_at_ms, arrived_at))
    assert arrivals.in_transit_until(gap) == pytest.approx(until)


def test_later_frames_of_a_busy_topic_do_not_postpone_the_repair_of_another():
    arrivals = FrameArrivals()
    arrivals.socket = LastArrival(500, 10.0)
    gap = arrivals.new_gap(10.0, 7, controls_sent_at_ms=100)
    assert gap.published_by_ms == 500
    arrivals.socket = LastArrival(501, 10.001)
    assert arrivals.in_transit_until(gap) < 10.0
