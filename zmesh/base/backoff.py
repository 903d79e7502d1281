"""Exponential backoff with jitter: how long to wait before the next attempt."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from msgspec import Struct

if TYPE_CHECKING:
    import random

# This many doublings reach any maximum delay. About 1,000 would overflow a float.
MAX_DOUBLINGS: Final = 64
# Jitter shortens a delay by up to this fraction, so that nodes that have failed together do not retry together.
SPREAD: Final = 0.25


class Backoff(Struct, frozen=True):
    """Delays that begin with ``first_s``, and double after each failure up to ``longest_s``.

    A ``Backoff`` has no state, so it can be a constant. The caller keeps either the number of failures, for
    ``pause_s``, or the last delay, for ``longer``.
    """

    first_s: float
    longest_s: float = math.inf  # Leave this unlimited only if the attempts end at a deadline.

    def pause_s(self, failures: int, rng: random.Random | None = None) -> float:
        """The delay after this many consecutive failures. With ``rng``, jitter shortens it by up to ``SPREAD``."""
        doublings = min(max(failures - 1, 0), MAX_DOUBLINGS)
        pause_s = min(self.first_s * 2.0**doublings, self.longest_s)
        if rng is None:
            return pause_s
        return pause_s * rng.uniform(1.0 - SPREAD, 1.0)

    def longer(self, pause_s: float) -> float:
        """The delay that follows this one. Pass 0 to get the first."""
        following_s = 2.0 * pause_s if pause_s else self.first_s
        return min(following_s, self.longest_s)
