"""The congestion window of a session, against a model of a path: one queue, a bandwidth and a delay."""

from __future__ import annotations

from collections import deque

import pytest

from zmesh.base.limits import KIB, LAST_CHUNK_BYTES, MIB
from zmesh.messaging.protocol.session import SendSession

TWO_MBIT = 250_000  # bytes per second
GIGABIT = 125_000_000
CREDIT_BYTES = 4 * MIB


class ModelPath:
    """A sender that always has more to send, and a receiver that acknowledges each frame."""

    def __init__(self, bytes_per_s: float, round_trip_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.round_trip_s = round_trip_s
        self.return_queue_s = 0.0
        self.peer_ahead_s = 1234.5
        self.now = 0.0
        self.session = SendSession(CREDIT_BYTES)
        self.window = self.session.congestion
        self.longest_queue_s = 0.0
        self._free_at = 0.0
        self._acks: deque[tuple[float, int, float]] = deque()  # when it arrives, its number, and when it was sent

    def run(self, seconds: float) -> float:
        """Returns the bytes per second that were sent."""
        end = self.now + seconds
        before = self.session.sent_bytes
        self.longest_queue_s = 0.0
        while self.now < end:
            while self.session.path_room_bytes > 0 and self.session.in_flight_bytes < CREDIT_BYTES:
                self.send(self.window.chunk_bytes)
            self.receive_ack()
        return (self.session.sent_bytes - before) / seconds

    def send(self, size: int) -> None:
        self.session.commit(self.now, 1, size, ())
        self._free_at = max(self._free_at, self.now) + size / self.bytes_per_s
        self.longest_queue_s = max(self.longest_queue_s, self._free_at - self.now)
        arrives_at = self._free_at + self.round_trip_s / 2
        ack_at = arrives_at + self.round_trip_s / 2 + self.return_queue_s
        self._acks.append((ack_at, self.session.next_record, arrives_at))

    def receive_ack(self) -> None:
        at, ack, sent_at = self._acks.popleft()
        self.now = max(self.now, at)
        self.session.receive(self.now, ack, 1 << 60, False, int((sent_at + self.peer_ahead_s) * 1000))

    def drain(self) -> None:
        while self._acks:
            self.receive_ack()


@pytest.mark.parametrize("round_trip_s", [0.001, 0.05, 0.3, 0.6])
@pytest.mark.parametrize("bytes_per_s", [64_000, TWO_MBIT, 2_500_000])
def test_a_slow_path_is_kept_busy_with_a_short_queue(bytes_per_s: int, round_trip_s: float) -> None:
    path = ModelPath(bytes_per_s, round_trip_s)
    path.run(10)
    assert path.run(30) > 0.95 * bytes_per_s
    # After the path was measured again, a whole window is sent at once, and that includes a round trip's worth.
    assert path.longest_queue_s < round_trip_s + (0.6 if bytes_per_s < TWO_MBIT else 0.3)


def test_a_fast_path_has_a_window_of_4_mib_after_two_round_trips() -> None:
    path = ModelPath(GIGABIT, 0.1)
    assert path.window.window_bytes == 64 * KIB
    for _ in range(2):
        while path.session.path_room_bytes > 0:
            path.send(path.window.chunk_bytes)
        path.drain()
    assert CREDIT_BYTES <= path.window.window_bytes < 1.2 * CREDIT_BYTES
    path.run(1)
    assert (path.window.chunk_bytes, path.window.max_unchunked_bytes) == (MIB, LAST_CHUNK_BYTES)


def test_a_queue_on_the_way_back_does_not_shrink_the_window() -> None:
    path = ModelPath(2_500_000, 0.02)
    path.run(5)
    path.return_queue_s = 0.25
    assert path.run(20) > 0.9 * 2_500_000


def test_the_window_shrinks_as_soon_as_the_backlog_of_a_faster_path_is_acknowledged() -> None:
    path = ModelPath(2_500_000, 0.02)
    path.run(5)
    path.bytes_per_s = TWO_MBIT
    path.run(2)
    path.run(2)
    assert path.longest_queue_s < 0.4


def test_a_path_that_becomes_longer_is_soon_used_in_full_again() -> None:
    path = ModelPath(2_500_000, 0.002)
    path.run(5)
    path.round_trip_s = 0.6
    path.run(10)
    assert path.run(10) > 0.9 * 2_500_000


@pytest.mark.parametrize("step_s", [-3600.0, 3600.0])
def test_setting_the_clock_of_the_peer_costs_no_throughput(step_s: float) -> None:
    path = ModelPath(2_500_000, 0.05)
    path.run(5)
    path.peer_ahead_s += step_s
    assert path.run(10) > 0.95 * 2_500_000
    path.run(1)
    assert path.longest_queue_s < 0.3


def test_an_idle_link_forgets_its_window_within_four_seconds() -> None:
    path = ModelPath(GIGABIT, 0.01)
    path.run(1)
    path.drain()
    assert not path.window.handle_timeout(path.now + 1.9)
    assert path.window.handle_timeout(path.now + 4.0)
    assert path.window.window_bytes == 64 * KIB
    assert path.window.next_deadline() is None


def test_single_small_frames_are_not_measured_and_set_no_timer() -> None:
    path = ModelPath(GIGABIT, 0.01)
    path.send(100)
    path.drain()
    path.send(100)
    assert not path.window.measured
    assert path.window.next_deadline() is None


def test_a_silent_peer_lifts_the_limit_until_it_acknowledges_again() -> None:
    path = ModelPath(GIGABIT, 0.01)
    path.send(64 * KIB)
    assert not path.window.handle_timeout(0.99)
    assert path.window.handle_timeout(1.0)
    assert path.session.path_room_bytes > CREDIT_BYTES
    path.now = 5.0
    path.drain()
    assert path.window.window_bytes == 64 * KIB


def test_a_path_that_is_known_to_be_slow_keeps_its_limit_while_the_peer_is_silent() -> None:
    path = ModelPath(TWO_MBIT, 0.01)
    path.run(2)
    assert not path.window.handle_timeout(path.now + 60)


def test_a_path_that_has_just_had_a_queue_waits_three_seconds_for_a_silent_peer() -> None:
    path = ModelPath(TWO_MBIT, 0.01)
    path.run(0.5)
    assert not path.window.handle_timeout(path.now + 2.9)
    assert path.window.handle_timeout(path.now + 3.1)


def test_frames_that_are_sent_again_are_not_measured() -> None:
    path = ModelPath(TWO_MBIT, 0.01)
    path.run(5)
    before = path.window.window_bytes
    path.window.connected(path.now, is_local=False)
    path.session.receive(path.now + 0.001, path.session.next_record, 1 << 60, False)
    assert path.window.window_bytes == before


def test_only_a_local_connection_has_no_limit() -> None:
    path = ModelPath(GIGABIT, 0.01)
    path.window.connected(0.0, is_local=True)
    path.send(CREDIT_BYTES)
    assert path.session.path_room_bytes > CREDIT_BYTES
    assert not path.window.measured
    path.drain()
    path.window.connected(1.0, is_local=False)
    assert path.window.window_bytes == 64 * KIB
