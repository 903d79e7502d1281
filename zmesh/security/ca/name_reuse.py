"""``NameReuse``: gives a new machine the name of one that was forgotten, or of an ephemeral one that has gone.

A *release* is a ruling that cancels the earlier certificates for a name (``NameRelease``). ``holder`` is the hash of a
machine's public keys.

``Rulings.release_of(name, holder, issued_ms)`` returns the release that cancels a certificate which was issued to
``holder`` at that time, if there is one. The *inventory* is the authority's list of the machines it has certified.
"""

from __future__ import annotations

from collections.abc import Callable

from zmesh.errors import KeystoreError, UsageError
from zmesh.security.ca.administration import Administration
from zmesh.security.ca.authority import Authority, NameRules
from zmesh.security.ca.inventory import named_machines
from zmesh.security.rulings_file import Rulings


class NameReuse(NameRules):
    """The rules for names during one enrolment. Its methods block on the disk, and raise ``KeystoreError``.

    The previous holder of a name may still have a valid certificate. So before the name is certified again, a ruling
    cancels that certificate, and the previous holder cannot pose as the new one.
    """

    def __init__(
        self, authority: Authority, rulings: Rulings, own: str, has_departed: Callable[[str, bytes], bool]
    ) -> None:
        """``own`` is this machine's name.

        ``has_departed(name, holder)`` returns whether the keys with the hash ``holder`` belong to an ephemeral machine
        that has run, and is now gone.
        """
        self._authority = authority
        self._rulings = rulings
        self._own = own
        self._has_departed = has_departed

    def is_vacant(self, name: str, holder: bytes) -> bool:
        """Whether ``holder``, the recorded owner of the name, has departed or has lost the name by a release."""
        if self._has_departed(name, holder):
            return True
        # An issue time of 0 matches a release of any date. If there is none, the inventory need not be read.
        if self._rulings.release_of(name, holder, 0) is None:
            return False
        entries = self._authority.inventory_records().machines
        issued_ms = next((entry.issued_ms for entry in entries if (entry.name, entry.holder) == (name, holder)), 0)
        return self._rulings.release_of(name, holder, issued_ms) is not None

    def named_by_policy(self) -> frozenset[str]:
        return named_machines(self._rulings)

    def assign(self, name: str, holder: bytes, now_ms: int) -> None:
        """Prepare to give the name to ``holder``: sign a release if another machine may have a certificate for it."""
        # Here ``holder`` is the new machine. A release is needed in two cases. An ephemeral machine with other keys may
        # still have a certificate for the name. Or the name has a release: if that is dated ahead of this clock, it
        # would cancel the new certificate, so it is replaced by one that exempts ``holder``.
        if self._authority.was_ephemeral(name, holder) or self._rulings.release_of(name, holder, 0) is not None:
            entries = self._authority.inventory_records().machines
            latest_ms = max((entry.issued_ms for entry in entries if entry.name == name), default=0)
            # Sign through a separate ``Rulings`` object. The node's own object then sees the release as new when it
            # rereads the file, and the node announces the release to its peers.
            administration = Administration(self._authority, self._rulings.reopened(), [self._own])
            try:
                # A release cancels only earlier certificates, so date it after the latest one.
                administration.release_name(name, holder, max(now_ms, latest_ms + 1))
            except UsageError as error:
                raise KeystoreError(str(error)) from None
