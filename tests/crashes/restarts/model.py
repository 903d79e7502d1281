"""The oracle: what the programs have been promised, and how reads and deliveries can violate that."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from tests.crashes.restarts.application import LEVELS, Operation, Outcome

DELETABLE = (*LEVELS, "set", "retained")
DURABLE = ("message", "letter", "group")
FEATURES = (*DELETABLE, "counter", "lock", *DURABLE)


class Violation(NamedTuple):
    kind: str
    feature: str
    detail: str

    def __str__(self) -> str:
        return f"{self.feature} {self.kind}: {self.detail}"


@dataclass(frozen=True)
class Program:
    """Something that a user starts again and again. It keeps its agent and its queue, whatever its node is called."""

    machine: str
    kind: Literal["agent", "zmesh-node", "script"]
    agent_id: int = 0
    queue: str = ""
    fixed_name: str | None = None

    def __str__(self) -> str:
        return f"agent {self.agent_id}" if self.agent_id else f"{self.kind} on {self.machine}"


class StateModel:
    """The values that each key may have. There can be several, because a failed write may have taken effect."""

    def __init__(self) -> None:
        self._allowed: dict[tuple[str, str], list[Any]] = {}
        self._fencing_token = 0

    def record_write(self, write: Operation, *, is_confirmed: bool) -> None:
        if write.feature == "counter":
            before = self._allowed.get((write.feature, write.key), [0])
            after = [count + 1 for count in before]
        else:
            before = self._allowed.get((write.feature, write.key), [None])
            after = [write.value]
        self._allowed[write.feature, write.key] = after if is_confirmed else list(dict.fromkeys(before + after))

    def reads(self) -> list[Operation]:
        return [Operation("read", feature, key) for feature, key in self._allowed]

    def check_read(self, read: Operation, outcome: Outcome) -> list[Violation]:
        allowed = self._allowed[read.feature, read.key]
        if outcome.error:
            return [Violation("fails", read.feature, f"a read raised {outcome.error}")]
        if outcome.value not in allowed:
            return [Violation("is stale", read.feature, f"{read.key} is {outcome.value}, and not in {allowed}")]
        return []

    def check_fencing_token(self, token: int) -> list[Violation]:
        previous = self._fencing_token
        self._fencing_token = token
        return [] if token > previous else [Violation("goes back", "lock", f"token {token} follows {previous}")]


@dataclass(eq=False)
class Run:
    """When one process of a program was launched, and when it had ended."""

    began: float
    ended: float = inf


@dataclass
class SentMessage:
    """A confirmed durable message, or one group's copy of an event. Numbers grow in the order of sending."""

    feature: str
    number: int
    # An agent's id, or a queue's name.
    receiver: str
    sender: Program
    run: Run
    message_id: str | None = None
    may_repeat: bool = False

    def __str__(self) -> str:
        return f"{self.number} from {self.sender} to {self.receiver}"


# The receiver and the message's number for each finished call of a handler, oldest first.
Handled = Sequence[tuple[str, int]]


class MessageModel:
    def __init__(self) -> None:
        self._sent: dict[tuple[str, int], SentMessage] = {}

    def record_send(self, message: SentMessage) -> None:
        self._sent[message.receiver, message.number] = message

    def record_kill(self) -> None:
        for message in self._sent.values():
            message.may_repeat = True

    def check_delivery(self, handled: Handled, running: Collection[Program]) -> Iterator[Violation]:
        """Yield the messages that a running receiver still lacks."""
        receivers = {name for program in running for name in (str(program.agent_id), program.queue)}
        for key, message in self._sent.items():
            if message.receiver in receivers and key not in handled:
                yield Violation("is undelivered", message.feature, str(message))

    def check_repeats(self, handled: Handled) -> Iterator[Violation]:
        for key, message in self._sent.items():
            if handled.count(key) > 1 and message.feature != "letter" and not message.may_repeat:
                yield Violation("is repeated", message.feature, str(message))

    def check_order(self, handled: Handled) -> Iterator[Violation]:
        """Compare the first deliveries of each machine's messages to an agent. A queue group has several members.

        A message stays behind the earlier ones of its process, and those of processes that had ended before its start.
        """
        messages = [self._sent[key] for key in dict.fromkeys(handled) if key in self._sent]
        earlier_by_pair: dict[tuple[str, str], list[SentMessage]] = {}
        for message in messages:
            if message.feature == "group":
                continue
            earlier = earlier_by_pair.setdefault((message.sender.machine, message.receiver), [])
            for other in earlier:
                if other.number < message.number:
                    continue
                if other.run is message.run:
                    yield Violation("is reordered", "message", f"{message} came after {other.number}")
                elif message.run.ended < other.run.began:
                    yield Violation("is overtaken after a restart", "message", f"{message} came after {other.number}")
            earlier.append(message)

    def check_dead_letters(self, listed: Outcome) -> Iterator[Violation]:
        for message in self._sent.values():
            if message.feature == "letter" and (listed.error or message.message_id not in listed.value):
                yield Violation("is unlisted", "letter", listed.error or str(message))
