"""The *owner* of a job: the gateway token that has started it.

An owner has the form ``NAME~SUFFIX``. The suffix distinguishes tokens that have the same name, one after the other or
on different machines. A token from before storage format 15 has no suffix, unless its name was generated.
Tokens have the same owner only if the user asks for that, or if they are the same registered key.
"""

from __future__ import annotations

from typing import Final

SEPARATOR: Final = "~"


def name_of_owner(owner: str) -> str:
    """Return the token's name. As a filter, it selects the jobs of all tokens with that name."""
    name, _, _ = owner.partition(SEPARATOR)
    return name


def exact_owner(owner: str) -> str:
    """Return the filter that selects only the jobs of this owner, even if it has no suffix."""
    return owner if not owner or SEPARATOR in owner else owner + SEPARATOR
