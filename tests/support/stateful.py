"""Seeded steps for the stateful tests, which compare a feature with a simple model after each event.

Many mistakes show only at the second event of a kind, or when two options meet. Independent random choices would reach
those cases only in long runs, so events and options are drawn without replacement.

To try other seeds, set ``TEST_SEED``. It is added to the seed of each test.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Self, TypeVar

T = TypeVar("T")
Event = TypeVar("Event", bound=Callable[..., object])


class Steps:
    """Makes the choices of one test. An exception that leaves its ``with`` block lists the seed and all steps."""

    def __init__(self, seed: int) -> None:
        self.seed = seed + int(os.environ.get("TEST_SEED", "0"))
        self.random = random.Random(self.seed)
        self._log: list[str] = []
        self._remaining_options: dict[str, list] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            error.add_note("\n".join([f"The steps of seed {self.seed}:", *self._log]))

    def shuffled(self, *events: Event, times: int = 1) -> Iterator[Event]:
        """Yield each event this many times, in random order."""
        for event in self.random.sample(events * times, len(events) * times):
            self._log.append(event.__name__)
            yield event

    def choose(self, name: str, options: Sequence[T]) -> T:
        """Return a random option. Calls with the same name return every option before they repeat one."""
        if not self._remaining_options.get(name):
            self._remaining_options[name] = self.random.sample(options, len(options))
        option = self._remaining_options[name].pop()
        self.note(f"{name}: {option}")
        return option

    def note(self, detail: str) -> None:
        self._log.append(f"    {detail}")
