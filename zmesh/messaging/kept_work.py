"""``KeptWork``: the messages to capabilities that a sender keeps until they have left their receiver's mailbox.

A receiver that stops returns only record numbers, and the sender gives its own copies to another agent. A receiver can
therefore never make a sender's node send something that the sender has not sent.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import Final, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from zmesh.messaging.protocol.control_codec import WaitingReport

# The sender asks which messages still wait whenever it has kept this much more. An idle link keeps at most this much.
ASK_AFTER_BYTES: Final = 128 * 1024
# A receiver's flow control keeps its backlog far below this limit, which only guards against one that never answers.
MAX_KEPT_BYTES: Final = 256 * 1024 * 1024
# A run and a payload need about this much memory, beside the payload's bytes.
RUN_OVERHEAD_BYTES: Final = 256
PAYLOAD_OVERHEAD_BYTES: Final = 48

_END: Final = attrgetter("end")
RouteT = TypeVar("RouteT")


class KeptRun(Struct, Generic[RouteT]):
    """Consecutive messages with one route, whose records are numbered from ``first`` to below ``end``."""

    route: RouteT
    first: int
    end: int
    payloads: list[bytes]
    # Both are None unless the user has chosen the messages' ids and timestamps.
    ids: list[str] | None
    timestamps: list[int] | None
    sent_at: float  # The time is by the event loop's clock.
    size: int = 0

    def part(self, first: int, end: int) -> KeptRun[RouteT]:
        """Return those of the messages that are numbered from ``first`` to below ``end``."""
        first = max(first, self.first)
        end = min(end, self.end)
        within = slice(first - self.first, end - self.first)
        return replace(
            self,
            first=first,
            end=end,
            payloads=self.payloads[within],
            ids=self.ids and self.ids[within],
            timestamps=self.timestamps and self.timestamps[within],
            size=self.size * (end - first) // (self.end - self.first),
        )


class KeptWork(Generic[RouteT]):
    """The runs of one outbox that may not have begun, by receiving agent and in the order of their numbers.

    Keeping costs one entry per run, and copies no payload. The outbox sends ``AskWaiting`` from time to time, and each
    answer releases the runs that no longer wait. The sender thus keeps little more than its receivers' mailboxes hold.
    """

    def __init__(self) -> None:
        self.by_agent: dict[int, list[KeptRun[RouteT]]] = {}
        self.is_asking = False  # An ``AskWaiting`` is unanswered.
        self.unasked_bytes = 0  # This much was kept after the latest ``AskWaiting``.
        self._size = 0

    def add(self, agent_id: int, run: KeptRun[RouteT]) -> None:
        run.size = sum(map(len, run.payloads)) + (run.end - run.first) * PAYLOAD_OVERHEAD_BYTES + RUN_OVERHEAD_BYTES
        if self._size > MAX_KEPT_BYTES:
            self.clear()
        self.by_agent.setdefault(agent_id, []).append(run)
        self._size += run.size
        self.unasked_bytes += run.size

    def release(self, report: WaitingReport) -> None:
        """Forget the runs that a report covers, except from each agent's first waiting message on."""
        first_waiting = {messages.agent: messages.first for messages in report.waiting}
        for agent_id, runs in list(self.by_agent.items()):
            begun_below = first_waiting.get(agent_id, report.below)
            self._replace(agent_id, slice(bisect_right(runs, begun_below, key=_END)), [])

    def take(self, agent_id: int, numbers: range) -> list[KeptRun[RouteT]]:
        """Remove and return those of an agent's messages that have these numbers. None is ever returned twice."""
        runs = self.by_agent.get(agent_id, [])
        start = bisect_right(runs, numbers.start, key=_END)
        stop = start
        while stop < len(runs) and runs[stop].first < numbers.stop:
            stop += 1
        if start == stop or not numbers:
            return []
        taken = [run.part(numbers.start, numbers.stop) for run in runs[start:stop]]
        remainders = []
        if runs[start].first < numbers.start:
            remainders.append(runs[start].part(0, numbers.start))
        last = runs[stop - 1]
        if last.end > numbers.stop:
            remainders.append(last.part(numbers.stop, last.end))
        self._replace(agent_id, slice(start, stop), remainders)
        return taken

    def clear(self) -> None:
        self.by_agent.clear()
        self._size = 0

    def _replace(self, agent_id: int, replaced: slice, remainders: list[KeptRun[RouteT]]) -> None:
        runs = self.by_agent[agent_id]
        self._size += sum([run.size for run in remainders]) - sum([run.size for run in runs[replaced]])
        runs[replaced] = remainders
        if not runs:
            del self.by_agent[agent_id]
