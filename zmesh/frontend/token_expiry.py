"""Reports the tokens and ZeroMQ keys that are in use and about to expire.

Renewing a token gives it a new *secret* under the same name. So one token can have several secrets, each with its own
digest and expiry time, and this module tracks their use separately.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from zmesh import AgentNetwork, IncidentKind, KeystoreError
from zmesh.base.model import now_ms
from zmesh.node.network import node_of
from zmesh.security.protocol.chains import show_span
from zmesh.security.tokens import Token, Tokens

logger = logging.getLogger("zmesh.gateway")

DAY_MS: Final = 86_400_000
CHECK_S: Final = 10.0
# The warning starts in the last quarter of a token's lifetime, but at most 30 days before its end, as for certificates.
WARNING_SHARE: Final = 0.25
MAX_WARNING_MS: Final = 30 * DAY_MS
# A token counts as in use for this long after a request, which covers a weekly job.
IN_USE_S: Final = 8 * 86_400.0
# Once a newer secret is in use, an old secret that stays unused for this long is assumed to have no clients left.
SWITCHED_S: Final = 60.0
# A token with a shorter lifetime, such as a web page's, is meant to expire while it is in use. That is no fault.
SHORT_LIVED_MS: Final = DAY_MS
LOG_INTERVAL_S: Final = 300.0  # Each expired token is logged at most this often.
# A short-lived token counts as in use for only this long after a request.
SHORT_LIVED_IN_USE_S: Final = LOG_INTERVAL_S

_monitors: Final[WeakKeyDictionary[AgentNetwork, WeakSet[ExpiryMonitor]]] = WeakKeyDictionary()


class ExpiringToken(NamedTuple):
    """A token that is in use, and that expires soon or has expired. The most urgent one sorts first."""

    is_short_lived: bool
    left_ms: int
    name: str
    reason: str


def expiring_tokens(network: AgentNetwork) -> list[ExpiringToken]:
    """Check the tokens of all gateways of a node now, and return those that expire, the most urgent first."""
    found = sorted(token for monitor in _monitors.get(network, ()) for token in monitor.check())
    # A later entry overwrites an earlier one with the same name, so the most urgent must come last.
    most_urgent_by_name = {token.name: token for token in reversed(found)}
    return sorted(most_urgent_by_name.values())


class ExpiryMonitor:
    """Remembers when each secret was last used at one gateway, and keeps the problem ``token_expires`` up to date.

    Unused tokens are not reported, because letting a token expire is the usual way to be rid of it. A renewal alone
    does not end the problem: the clients must also switch to the new secret.
    """

    def __init__(self, network: AgentNetwork, tokens: Tokens) -> None:
        self._network = network
        self._tokens = tokens
        # These map a secret's digest to the time of its last use, and to when its refusal may be logged again.
        self._used_at: dict[bytes, float] = {}
        self._next_logs: dict[bytes, float] = {}
        self._reported: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        _monitors.setdefault(network, WeakSet()).add(self)

    def note_use(self, digest: bytes) -> None:
        """Record that a client has presented a known secret, or is still connected with it."""
        loop = asyncio.get_running_loop()
        self._used_at[digest] = loop.time()
        if self._timer is None:
            self._timer = loop.call_later(CHECK_S, self._check_periodically)

    def log_refusal(self, token: Token, address: str, advice: str) -> None:
        """Log the use of an expired secret, at a limited rate."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_logs.get(token.digest, now):
            self._next_logs[token.digest] = now + LOG_INTERVAL_S
            logger.warning("refused a client at %s, because the token %r has expired: %s", address, token.name, advice)

    def _check_periodically(self) -> None:
        self._timer = None
        if self._used_at and self._network.is_joined:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check_periodically)
            self.check()

    def check(self) -> list[ExpiringToken]:
        """Return the secrets that are in use and about to expire, and update the ``token_expires`` incidents."""
        try:
            found = list(self._find())
        except KeystoreError:  # Requests report that the file is unreadable.
            return []
        # The most urgent secret of each token comes last, and so supplies the reason.
        by_rising_urgency = sorted(found, reverse=True)
        self._report({token.name: token.reason for token in by_rising_urgency if not token.is_short_lived})
        return found

    def _find(self) -> Iterator[ExpiringToken]:
        """Yield the secrets in use that expire soon, and stop tracking those that are revoked or no longer used."""
        # ``known`` has one ``Token`` per secret, by digest. A token's current secret comes after its earlier ones.
        known = self._tokens.known()
        latest_by_name = {token.name: token for token in known.values()}
        now = asyncio.get_running_loop().time()
        for digest, used_at in list(self._used_at.items()):
            token = known.get(digest)
            if token is None or now - used_at > self._idle_limit_s(token, latest_by_name[token.name]):
                del self._used_at[digest]
                self._next_logs.pop(digest, None)
                continue

            latest = latest_by_name[token.name]
            lifetime_ms = latest.lifetime_ms
            left_ms = token.expires_ms - now_ms()
            if left_ms <= min(WARNING_SHARE * lifetime_ms, MAX_WARNING_MS):
                when = f"expires in {show_span(left_ms)}" if left_ms > 0 else "has expired"
                idle = show_span(int((now - used_at) * 1000))
                remedy = f"run 'zmesh renew-token {token.name}' on the gateway's machine, or revoke it"
                subject = f"the token {token.name!r}"
                if token is not latest:
                    subject = f"the previous secret of {subject}"
                    remedy = "that secret was replaced by a renewal, so give the new one to all of its clients"
                reason = f"{subject} {when}, and was used {idle} ago: {remedy}"
                yield ExpiringToken(lifetime_ms < SHORT_LIVED_MS, left_ms, token.name, reason)

    def _idle_limit_s(self, token: Token, latest: Token) -> float:
        """Return for how long after its last use a secret still counts as in use."""
        latest_used_at = self._used_at.get(latest.digest, -math.inf)
        if token is not latest and latest_used_at >= self._used_at[token.digest]:
            return SWITCHED_S
        is_short_lived = latest.lifetime_ms < SHORT_LIVED_MS
        return SHORT_LIVED_IN_USE_S if is_short_lived else IN_USE_S

    def _report(self, reasons: dict[str, str]) -> None:
        if self._network.is_joined:
            incidents = node_of(self._network).plane.runtime.incidents
            for name in self._reported - reasons.keys():
                incidents.end(IncidentKind.TOKEN_EXPIRES, source=name)
            for name, reason in reasons.items():
                incidents.begin(IncidentKind.TOKEN_EXPIRES, source=name, reason=reason)
        self._reported = set(reasons)

    def close(self) -> None:
        """Stop the checks, and end the problems."""
        if self._timer is not None:
            self._timer.cancel()
        self._used_at.clear()
        self._report({})
