"""How long to wait before the next attempt: exponential back-off."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from msgspec import Struct

if TYPE_CHECKING:
    import random

MAX_DOUBLINGS: Final = 64  # enough to reach any longest pause; about 1,000 would overflow a float
SPREAD: Final = 0.25  # random part of a pause: nodes that failed together must not retry together


class Backoff(Struct, frozen=True):
    """Pauses that begin with ``first_s``, and double up to ``longest_s``.

    It has no state. Its user keeps either the number of failures, for ``pause_s``, or the last pause, for ``longer``.
    """

    first_s: float
    longest_s: float = math.inf  # only for attempts that end at a deadline

    def pause_s(self, failures: int, rng: random.Random | None = None) -> float:
        """The pause after this number of failures in a row. ``rng`` shorten it by up to ``SPREAD``."""
        pause_s = min(self.first_s * 2.0 ** min(max(failures - 1, 0), MAX_DOUBLINGS), self.longest_s)
        return pause_s if rng is None else pause_s * rng.uniform(1.0 - SPREAD, 1.0)

    def longer(self, pause_s: float) -> float:
        """The pause that follows this one. The first follows 0."""
        return min(2.0 * pause_s or self.first_s, self.longest_s)
