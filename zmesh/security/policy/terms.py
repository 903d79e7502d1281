"""Decides which of two signed access policies wins, and when a policy stops counting (docs/spec/04-trust.md).

A *delegate* is a machine that the root CA has allowed to act as a CA, and so to sign policies. Once that delegation
ends, the delegate's policies must stop counting, even if they have the highest numbers.

Policies are ordered by their numbers. The upper bits of a number are its *term*, and the lower bits its *position*, a
Lamport clock that is at least the signer's time in milliseconds. When the root CA ends a delegation, it begins a new
term, and signs its policy again in that term. That copy outranks whatever the delegate has signed, whatever the
clocks say.

For example, the root CA has a delegate's policy at position 700 of term 2 when it ends the delegation. Term 3 then
begins at position 700. The delegate's policies are now *void*. One at position 800 is also *discarded*: its position
shows that the root CA had never received it.

In these functions, ``book`` holds the signed decisions (*rulings*) of the CAs, which include the beginning of each
term. A ``signer`` of None is the root CA. ``policy.order`` is the signed instruction: the policy's text, its number,
its signing time, and whether it is only a dry run (``is_observed``).
"""

from __future__ import annotations

from typing import Final

from zmesh.security.policy.signed import SignedPolicy
from zmesh.security.protocol.amendments import AmendmentKind, amendment_in
from zmesh.security.protocol.rulings import MAX_DELEGATE_NUMBER, KeyNames, RulingBook

# A stored policy may be numbered by its time alone. A term is large enough for any time in milliseconds, so such a
# policy falls into term 0. The numbers of the first 512 terms are below 2^53, so they are exact in JSON.
TERM_SIZE: Final = 1 << 44


def term_of(number: int) -> int:
    return number // TERM_SIZE


def position_of(number: int) -> int:
    return number % TERM_SIZE


def term_starts(book: RulingBook, delegate: KeyNames | None = None) -> list[int]:
    """Return the first policy number of each term that the root CA has begun.

    With ``delegate``, include only the terms that were begun to end a delegation of that machine.
    """
    starts = []
    for signed in book:
        is_by_root = signed.signer is None
        # The amendment's ``about`` begins with a hash of the former delegate's keys, in either form of ``KeyNames``.
        amendment = amendment_in(signed.ruling) if is_by_root else None
        if amendment is None or amendment.kind is not AmendmentKind.POLICY_TERM:
            continue
        if delegate is None or amendment.about.startswith((delegate.holder, delegate.fingerprint)):
            starts.append(signed.ruling.number)
    return starts


def current_term(book: RulingBook) -> int:
    return term_of(max(term_starts(book), default=0))


def voided_at(policy: SignedPolicy, book: RulingBook) -> int | None:
    """If the policy's signer has lost its delegation, return the first number of the term that began then.

    Return None if no term has made the policy void.
    """
    if policy.signer is None:
        return None
    delegation = book.in_force(policy.signer.holder, root_only=True)
    is_same_delegation = delegation is not None and delegation.certificate == policy.certificate
    if is_same_delegation and book.is_authority(policy.signer):
        # The policy was signed under a delegation that is still in force, so it counts even if its term is older.
        return None
    return min((start for start in term_starts(book, policy.signer) if start > policy.order.number), default=None)


def is_valid(policy: SignedPolicy, book: RulingBook) -> bool:
    """Whether a node may adopt this policy.

    A delegate must not sign in a future term. Such a policy could outrank the one that the root CA signs when it ends
    the delegation.
    """
    if policy.signer is None:
        return True
    number = policy.order.number
    is_in_range = number <= MAX_DELEGATE_NUMBER and term_of(number) <= current_term(book)
    return is_in_range and book.is_authority(policy.signer) and voided_at(policy, book) is None


def is_discarded(policy: SignedPolicy, book: RulingBook) -> bool:
    """Whether the root CA had not received this policy when it ended the signer's delegation."""
    start = voided_at(policy, book)
    return start is not None and position_of(policy.order.number) > position_of(start)


def outranks(policy: SignedPolicy, current: SignedPolicy, book: RulingBook) -> bool:
    """Whether a valid policy replaces the current one."""
    if policy.rank() > current.rank():
        return True
    # A lower number wins in one case. A stored ruling may have ended a delegation without beginning a term, so a
    # former delegate's policy may still have the highest number. Any policy that was signed after the delegation ended
    # replaces it. A dry run or an empty policy does not, because that would lift restrictions that its signer has never
    # seen.
    ended_ms = book.delegation_ended_ms(current.signer) if current.signer is not None else None
    enforces_nothing = policy.order.is_observed or not policy.order.text
    if ended_ms is None or enforces_nothing:
        return False
    return policy.order.at_ms >= ended_ms and voided_at(current, book) is None
