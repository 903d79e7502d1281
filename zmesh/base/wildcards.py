"""Names of groups, and the wildcard patterns that match them.

A name consists of tokens separated by dots. Patterns work as in NATS subjects: ``*`` matches exactly one token, ``>``
is the last token of its pattern and matches one or more. A token that merely contains one of these characters is an
ordinary token here. ``zmesh.messaging.validation`` refuses such a token from users, who would mean it as a wildcard.

For example, ``sensors.*.temp`` matches ``sensors.hall.temp``, and ``sensors.>`` matches every name below ``sensors``.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Generic, TypeVar

from msgspec import Struct, field

ONE: Final = "*"
REST: Final = ">"

ValueT = TypeVar("ValueT", bound=Hashable)


def is_pattern(name: str) -> bool:
    """Whether one of the tokens of ``name`` is a wildcard."""
    return (ONE in name or REST in name) and any(token in (ONE, REST) for token in name.split("."))


def name_error(name: str) -> str | None:
    """Describe the error in a name or pattern; None if it is valid."""
    tokens = name.split(".")
    if not all(tokens):
        return "the name must not have an empty token between dots"
    if REST in tokens[:-1]:
        return f"the wildcard {REST!r} matches all remaining tokens, so it must come last"
    return None


def mqtt_hint(name: str) -> str | None:
    """Explain a subscription that has the wildcards of MQTT, which are ordinary characters here; None for any other."""
    tokens = name.replace("/", ".").split(".")
    if "+" not in tokens and tokens[-1] != "#":
        return None
    pattern = ".".join({"+": ONE, "#": REST}.get(token, token) for token in tokens if token)
    return (
        f"{name!r} looks like an MQTT filter, but '+' and '#' are not wildcards in zmesh: subscribe to {pattern!r}, "
        "and separate the tokens of topic names with dots"
    )


def overlaps(one: str, other: str) -> bool:
    """Whether some name matches both patterns."""
    for ours, theirs in zip(one.split("."), other.split("."), strict=False):
        if REST in (ours, theirs):
            return True
        if ONE not in (ours, theirs) and ours != theirs:
            return False
    return one.count(".") == other.count(".")


def covers(wide: str, narrow: str) -> bool:
    """Whether the pattern ``wide`` matches every name that the pattern ``narrow`` matches."""
    for ours, theirs in zip(wide.split("."), narrow.split("."), strict=False):
        if ours == REST:
            return True
        if theirs == REST or ours not in (ONE, theirs):
            return False
    return wide.count(".") == narrow.count(".")


def matches(pattern: str, name: str) -> bool:
    """Whether ``pattern`` matches ``name``. A pattern without wildcards matches only itself."""
    wanted = pattern.split(".")
    tokens = name.split(".")
    if wanted[-1] == REST:
        wanted.pop()
        if len(tokens) <= len(wanted):
            return False
        tokens = tokens[: len(wanted)]
    if ONE in wanted and len(wanted) == len(tokens):
        wanted = [token if expected == ONE else expected for expected, token in zip(wanted, tokens, strict=True)]
    return wanted == tokens


class _TrieNode(Struct, Generic[ValueT]):
    """The place in the trie that a sequence of tokens leads to.

    ``ends`` has the values of the patterns that end here, and ``rests`` those of the patterns that continue with ``>``.
    ``branches`` has the next trie node for each token. The first two are dicts that serve as ordered sets.
    """

    ends: dict[ValueT, None] = field(default_factory=dict)
    rests: dict[ValueT, None] = field(default_factory=dict)
    branches: dict[str, _TrieNode[ValueT]] = field(default_factory=dict)

    @property
    def is_empty(self) -> bool:
        return not (self.ends or self.rests or self.branches)


class WildcardIndex(Generic[ValueT]):
    """Finds the values whose patterns match a name, in time that depends only on the tokens of the name.

    The index is a trie of tokens. A name of n tokens visits at most 2^n trie nodes (each token and ``*``), and never
    more than there are patterns. A pattern without wildcards is stored only in the dict ``patterns``. That keeps the
    trie small: such patterns are the most common, and every mesh node indexes the subscriptions of all members.
    """

    __slots__ = ("_root", "patterns")

    def __init__(self) -> None:
        self._root: _TrieNode[ValueT] = _TrieNode()
        self.patterns: dict[str, dict[ValueT, None]] = {}

    def __bool__(self) -> bool:
        return bool(self.patterns)

    def add(self, pattern: str, value: ValueT) -> None:
        """Register ``value`` for every name that ``pattern`` matches."""
        self.patterns.setdefault(pattern, {})[value] = None
        if not is_pattern(pattern):
            return
        branch = self._root
        tokens = pattern.split(".")
        matches_rest = tokens[-1] == REST
        if matches_rest:
            tokens.pop()
        for token in tokens:
            branch = branch.branches.setdefault(token, _TrieNode())
        if matches_rest:
            branch.rests[value] = None
        else:
            branch.ends[value] = None

    def discard(self, pattern: str, value: ValueT) -> bool:
        """Remove a value of a pattern, if it is there. Returns whether the pattern has no values left."""
        values = self.patterns.get(pattern)
        if values is None or value not in values:
            return values is None
        del values[value]
        if not values:
            del self.patterns[pattern]
        if is_pattern(pattern):
            self._remove(self._root, pattern.split("."), value)
        return not values

    def match(self, name: str) -> list[ValueT]:
        """All values whose patterns match ``name``, without duplicates."""
        found: dict[ValueT, None] = {}
        branches = [self._root]
        for token in name.split("."):
            following = []
            for branch in branches:
                found |= branch.rests
                following += [branch.branches[key] for key in _keys(token) if key in branch.branches]
            branches = following
        found |= self.patterns.get(name, {})
        for branch in branches:
            found |= branch.ends
        return list(found)

    def _remove(self, branch: _TrieNode[ValueT], tokens: list[str], value: ValueT) -> None:
        if not tokens:
            branch.ends.pop(value, None)
        elif tokens == [REST]:
            branch.rests.pop(value, None)
        else:
            token, *remaining = tokens
            following = branch.branches[token]
            self._remove(following, remaining, value)
            if following.is_empty:
                del branch.branches[token]


def _keys(token: str) -> tuple[str, ...]:
    """The branches to follow for a token: its own, and ``*``. If the token is itself ``*``, that is one branch."""
    return (token,) if token == ONE else (token, ONE)
