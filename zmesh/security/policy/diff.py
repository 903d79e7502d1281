"""The difference between two policies, in sentences: who gains or loses which right, whatever the order of lines.

A *party* is a section of a policy: a named set of machines, roles or agents. Each helper describes what one policy has
and the other lacks. ``compare_policies`` calls each helper in both directions, to find losses and gains.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from zmesh.security.policy.rules import EVERYONE, EVERYTHING, Act, Actor, Grant, Party, PatternIndex, Policy, Words

# A mesh without a policy behaves as if it had this one, which grants every right to everyone.
NO_POLICY: Final = Policy((), [Grant(EVERYONE, act, target) for act, target in sorted(EVERYTHING)])


def compare_policies(old: Policy | None, new: Policy | None) -> list[str]:
    """What changes if ``new`` replaces ``old``, such as ``guests may no longer ask map``. None allows everything.

    What is taken away comes first. The list is empty if both policies decide alike.
    """
    old = old or NO_POLICY
    new = new or NO_POLICY
    return [
        *_rights(old, new, "may no longer"),
        *_members(old, new, "no longer belongs to"),
        # A new requirement takes freedom away, so the two policies swap places here.
        *_requirements(new, old, "must now"),
        *_rights(new, old, "may now"),
        *_members(new, old, "now belongs to"),
        *_requirements(old, new, "need no longer"),
    ]


def _rights(one: Policy, other: Policy, verb: str) -> Iterator[str]:
    """Yield a sentence with ``verb`` for each right that ``one`` grants and ``other`` does not fully grant."""
    # Group the rights by party. The inner dictionaries serve as ordered sets.
    granted: dict[str, dict[tuple[Act, str], None]] = {}
    for grant in one.grants:
        granted.setdefault(grant.party, {})[grant.act, grant.target] = None
    for party, rights in granted.items():
        # This actor stands for any member of the party.
        member = Actor("", party=party)
        lacking = [right for right in rights if other.find(member, *right) is None]
        if lacking and rights.keys() >= set(EVERYTHING):
            yield f"{party} {verb} do everything"
            continue
        for act, target in lacking:
            # Say "all of" if the other policy grants a part of the pattern. SEND's target is a party, not a pattern.
            is_partial = act is not Act.SEND and other.grants_of(member, act, target)
            if act is Act.ADMINISTER:
                yield f"{party} {verb} {act}"
            elif is_partial:
                yield f"{party} {verb} {act} all of {target}"
            else:
                yield f"{party} {verb} {act} {target}"


def _members(one: Policy, other: Policy, verb: str) -> Iterator[str]:
    """Yield a sentence with ``verb`` for each member of a party that ``one`` lists and ``other`` does not."""
    for name, party in one.parties.items():
        known = set(_listed(other.parties.get(name, Party(name))))
        yield from (f"{member} {verb} {name}" for member in _listed(party) if member not in known)


def _listed(party: Party) -> Iterator[str]:
    yield from (f"the machine {name}" for name in party.nodes)
    yield from (f"the role {name}" for name in party.roles)
    yield from (f"agents with the capability {name}" for name in party.capabilities)


def _requirements(one: Policy, other: Policy, verb: str) -> Iterator[str]:
    """Yield a sentence with ``verb`` for each sealing or audit requirement that ``one`` has and ``other`` lacks."""
    # *Sealed* means end-to-end encrypted.
    yield from (f"values of {name} {verb} be sealed" for name in _uncovered(one.sealed, other.sealed))
    yield from (f"messages to {name} {verb} be sealed" for name in _uncovered(one.sealed_groups, other.sealed_groups))
    if one.needs_audit and not other.needs_audit:
        yield f"a node {verb} refuse everything while its audit log fails"


def _uncovered(patterns: Sequence[Words], others: Sequence[Words]) -> Iterator[str]:
    """Yield the patterns that none of ``others`` includes. ``Words`` is a split pattern: ("rooms", "/", "*")."""
    index = PatternIndex(others)
    return ("".join(words) for words in patterns if index.covering(words) is None)
