"""Sentences about a policy, such as ``guests may not publish to control.>``: its examples, and questions about it.

A sentence has the form ``WHO may [not] ACT TARGET``. A policy file lists sentences as examples, which work like unit
tests, and ``zmesh policy explain`` takes one as a question. This module parses a sentence, evaluates it, and suggests
the line that would allow a refused act.

A *party* is a section of the policy, such as ``[guests]``, which selects its members by node, role or capability. A
*grant* is one permission of a party, and an *actor* is the node or agent that acts (see ``rules.py``).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.base.wildcards import ONE
from zmesh.errors import UsageError
from zmesh.security.policy.rules import (
    ANYTHING,
    EVERYONE,
    GROUP_ACTS,
    NODE_ACTS,
    STATE_ACTS,
    Act,
    Actor,
    Grant,
    Party,
    Policy,
    is_pattern,
    words_of,
)

KEYS: Final = {  # the keys that follow ``may.`` in the file
    "offer": Act.OFFER,
    "ask": Act.ASK,
    "send-to": Act.SEND,
    "publish-to": Act.PUBLISH,
    "subscribe-to": Act.SUBSCRIBE,
    "watch": Act.WATCH,
    "read": Act.READ,
    "write": Act.WRITE,
    "lock": Act.LOCK,
    "administer": Act.ADMINISTER,
}


@exported_from("zmesh.security")
class PolicySentence(Struct, frozen=True):
    """``WHO may [not] ACT TARGET``: an example in a policy, or a question about it."""

    who: str
    """The party or node that acts."""
    act: Act
    """The operation."""
    target: str
    """The target of the operation, which may be a pattern."""
    is_allowed: bool = True
    """True if the sentence says "may", and False if it says "may not"."""

    def __str__(self) -> str:
        target = "" if self.act is Act.ADMINISTER else f" {self.target}"
        return f"{self.who} may {'' if self.is_allowed else 'not '}{self.act}{target}"


_SENTENCE: Final = re.compile(
    r"(?P<who>\S+)\s+(?:may\s+(?P<no>not\s+)?)?"
    r"(?P<act>ask|offer|send|publish|subscribe|watch|read|write|lock|administer)(?:\s+to)?(?:\s+(?P<target>.+))?",
    re.DOTALL,
)
_ACTS: Final = {act.partition(" ")[0]: act for act in Act}
_SENTENCE_FORM: Final = "write 'WHO may ask WHAT' or 'WHO may not publish to GROUP', for example"
_PERMISSION_FORM: Final = "write a permission such as 'ask summarize' (call that function) or 'read news/>'"


def parse_sentence(text: str, policy: Policy) -> PolicySentence:
    """Parse an example or a question, which may leave out ``may``. Raises ``UsageError``."""
    return _parse(text, policy, typed=text, form=_SENTENCE_FORM)


def parse_permission(text: str) -> PolicySentence:
    """Parse a token's permission, which is a sentence without ``WHO may``. Raises ``UsageError``."""
    return _parse(f"{EVERYONE} may {text}", Policy((), ()), typed=text, form=_PERMISSION_FORM)


def _parse(text: str, policy: Policy, *, typed: str, form: str) -> PolicySentence:
    """Parse a full sentence. Error messages quote ``typed``, the user's own input, and give ``form`` as advice."""
    found = _SENTENCE.fullmatch(text.strip())
    if found is None:
        raise UsageError(f"cannot parse the statement {typed!r:.200}: {form}")
    act = _ACTS[found["act"]]
    target = (found["target"] or "").strip()
    needs_target = act is not Act.ADMINISTER
    if bool(target) != needs_target:
        problem = "has a target, but 'administer' takes none" if target else "has no target"
        raise UsageError(f"the statement {typed!r:.200} {problem}: {form}")
    if act is Act.SEND and target not in policy.parties:
        raise UsageError(
            f"unknown party {target!r}{nearest_name(target, policy.parties)}: the policy has no such section"
        )
    problem = target_problem(act, target) if target and act is not Act.SEND else ""
    if problem:
        raise UsageError(problem)
    return PolicySentence(found["who"], act, target or ANYTHING, found["no"] is None)


def is_named(who: str, policy: Policy) -> bool:
    """Whether the policy has a party with this name, or names this node."""
    # Every node belongs to the party "everyone", so a node that is named has more than one party.
    # A name with a slash, such as "web/2", is a further node of a machine. A policy names only the machine.
    return who in policy.parties or ("/" not in who and len(policy.parties_of(Actor(who))) > 1)


def actor_named(who: str, policy: Policy) -> Actor:
    """The actor of an example: a node, or an arbitrary member of a party. Raises ``UsageError``."""
    if who in policy.parties:
        return Actor("", party=who)
    if is_named(who, policy):
        return Actor(who)
    nodes = {node for party in policy.parties.values() for node in party.nodes}
    raise UsageError(f"the policy has no section or node named {who!r}{nearest_name(who, [*policy.parties, *nodes])}")


@exported_from("zmesh.security")
class PolicyAnswer(Struct, frozen=True):
    """The answer of a policy to a sentence.

    If the sentence is allowed, ``grants`` has the permission that allows it, and ``missing`` is "". Otherwise,
    ``grants`` has the permissions that allow a part of it, and ``missing`` says which line to add to which section.
    """

    is_allowed: bool
    """Whether everything that the sentence says is allowed."""
    grants: tuple[Grant, ...]
    """The permissions that apply, in the order of the file."""
    missing: str = ""
    """The permission that is missing, such as ``may.ask = ["map"] in [guests]``."""


def ask_policy(policy: Policy, sentence: PolicySentence, actor: Actor | None = None) -> PolicyAnswer:
    """Check a sentence against a policy. ``actor`` is its subject, if that is known. Raises ``UsageError``."""
    subject = actor_named(sentence.who, policy) if actor is None else actor
    if (grant := policy.find(subject, sentence.act, sentence.target)) is not None:
        return PolicyAnswer(True, (grant,))
    # No grant covers the whole target, but some may cover a part, as "news.sport" does of "news.>".
    partial_grants = tuple(policy.grants_of(subject, sentence.act, sentence.target))
    if sentence.act is Act.ASK:
        by_sending = _ask_by_sending(policy, subject, capability=sentence.target)
        if by_sending.is_allowed:
            return by_sending
        partial_grants += by_sending.grants
    return PolicyAnswer(False, partial_grants, _suggest_lines(policy, sentence, subject))


def _ask_by_sending(policy: Policy, actor: Actor, capability: str) -> PolicyAnswer:
    """Answer "may ask" from the ``may.send-to`` grants, since whoever may send to an agent can also ask it.

    For example, ``may.send-to = ["robots"]`` allows "ask clean" if [robots] selects its members by that capability, or
    is the only party that may offer it. If [staff] may offer it too, the grant allows only a part of the sentence.
    """
    send_grants = policy.grants_of(actor, Act.SEND)
    if not send_grants:
        return PolicyAnswer(False, ())
    offering_parties = {policy.parties[grant.party] for grant in policy.offers_of(capability)}
    if not offering_parties:
        return PolicyAnswer(False, ())

    agents_with_capability = Party("", capabilities=(capability,))
    partial_grants = []
    for grant in send_grants:
        receivers = policy.parties[grant.target]
        # Two parties *meet* if they list a common node, role or capability, or if one is [everyone].
        if receivers.meets(agents_with_capability) or offering_parties == {receivers}:
            return PolicyAnswer(True, (grant,))
        if any(receivers.meets(party) for party in offering_parties):
            partial_grants.append(grant)
    return PolicyAnswer(False, tuple(partial_grants))


def _suggest_lines(policy: Policy, sentence: PolicySentence, actor: Actor) -> str:
    """Describe the lines that would allow a refused sentence, and the section that they belong in."""
    parties = policy.parties_of(actor)
    if sentence.act in NODE_ACTS:
        # A party that selects its members by capability cannot be granted these acts.
        parties = [party for party in parties if not party.capabilities]
    missing = f"{line_for(sentence.act, sentence.target)} in [{parties[0].name}]"
    other = other_lines_for(policy, sentence.act, sentence.target)
    return f"{missing}, with {other}" if other else missing


def line_for(act: Act, target: str) -> str:
    """The line of a policy that allows an act. Wildcards stand for the words that a policy cannot spell."""
    key = next(key for key, key_act in KEYS.items() if key_act is act)
    if act is Act.ADMINISTER:
        return f"may.{key} = true"
    return f"may.{key} = [{json.dumps(_spell_target(act, target), ensure_ascii=False)}]"


def _spell_target(act: Act, target: str) -> str:
    """Widen a target to what a policy can spell: "rooms.a*b.light" becomes "rooms.*.light", and "a.>.b" "a.>"."""
    # Words and separators alternate, as in ["rooms", ".", "hall"].
    parts = list(words_of(act, target))
    if ANYTHING in parts:
        del parts[parts.index(ANYTHING) + 1 :]
    for index in range(0, len(parts), 2):
        word = parts[index]
        has_leading_space = index == 0 and word != word.lstrip()
        has_trailing_space = index == len(parts) - 1 and word != word.rstrip()
        is_invalid = not word.isprintable() or (act is not Act.SEND and target_problem(act, word))
        if has_leading_space or has_trailing_space or is_invalid:
            parts[index] = ONE
    return "".join(parts)


def other_lines_for(policy: Policy, act: Act, target: str) -> str:
    """What other machines must be granted before ``line_for`` has any effect; "" if nothing."""
    if act is Act.ASK and not any(policy.offers_of(target)):
        return f"{line_for(Act.OFFER, target)} for the machines that serve it"
    # ``has_keeper`` says whether the policy lets any machine store shared state.
    if act in STATE_ACTS and not policy.has_keeper:
        return 'may.read = [">"] and may.write = [">"] for the machines that store shared state'
    return ""


def example_problem(example: PolicySentence, policy: Policy) -> str:
    """Why an example does not hold; "" if it does. With a pattern, ``may not`` means that no part of it is allowed."""
    try:
        answer = ask_policy(policy, example)
    except UsageError as error:
        return str(error)
    if example.is_allowed:
        if answer.is_allowed:
            return ""
        return f"the example {str(example)!r} fails: no rule allows it; the rule {answer.missing} would"
    if not answer.grants:
        return ""
    return f"the example {str(example)!r} fails: {answer.grants[0].key} says that {answer.grants[0]}"


def nearest_name(name: str, known: Iterable[str]) -> str:
    """Return a suggestion to append to an error about a misspelt name, or "" if no known name is similar."""
    from difflib import get_close_matches  # only errors need it

    close = get_close_matches(name, list(known), n=1)
    return f" (did you mean {close[0]!r}?)" if close else ""


# This maps the wildcards of MQTT and of shells to those of zmesh, for advice in errors.
_OTHER_WILDCARDS: Final = {"#": ">", "**": ">", "+": "*"}


def target_problem(act: Act, target: str) -> str:
    """Explain why a name or pattern is no valid target for this act. Returns "" if it is valid."""
    # ``words_of`` alternates between words and separators.
    words = words_of(act, target)[::2]
    if act in GROUP_ACTS and target.startswith("#"):
        return f"write the group's name without '#': {target[1:] or '>'!r}"
    if act is Act.SEND:
        if is_pattern(words):
            return f"{target!r} must be the name of a policy section: wildcards are not allowed here"
        return ""
    if act is Act.LOCK and "/" in target:
        return (
            f"a lock name cannot contain a slash: use {target.replace('/', '.')!r}, both in the policy and in your code"
        )
    if not all(words) and act in GROUP_ACTS:
        return f"{target!r} has an empty token between dots"
    for word in words:
        if word in _OTHER_WILDCARDS:
            return f"{word!r} is not a wildcard here: write {_OTHER_WILDCARDS[word]!r}"
        if len(word) > 1 and ("*" in word or ">" in word):
            return f"a wildcard must be a whole token, unlike {word!r}: write 'sensors.*' or 'sensors.>', for example"
    if ANYTHING in words[:-1]:
        return f"'>' in {target!r} matches all remaining tokens, so it must come last"
    return ""
