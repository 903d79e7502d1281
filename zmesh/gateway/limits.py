"""Protects the node from its gateway's clients: a rate limit per token, and limits on requests and memory."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from msgspec import Struct

from zmesh.base.public import exported_from
from zmesh.frontend.errors import Overloaded

MIB: Final = 1024 * 1024
# The gateway's servers make Python collect garbage only after this many new objects. With the default of 700,
# collections take a quarter of a busy gateway's time.
COLLECT_AFTER: Final = 20_000


@exported_from("zmesh.gateway")
class Limits(Struct, frozen=True, kw_only=True):
    """The limits of a gateway's load. A single body has at most ``NetworkConfig.max_message_bytes``."""

    requests_per_s: float = 1000.0
    """The average number of requests per second that one token may make."""
    burst: int = 2000
    """How many requests one token may make at once."""
    open: int = 4000
    """The maximum number of simultaneous requests, streams and WebSockets of all callers."""
    body_bytes: int = 256 * MIB
    """The maximum total size of the requests and responses in progress."""


class LoadLimiter:
    """Enforces the ``Limits`` of one gateway.

    Each access token has a bucket of requests that refills steadily. An empty one means status 429. The number of open
    requests and the bytes of their payloads are limited for all clients together, with status 503.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._open = 0
        self.body_bytes = 0
        # This maps a token's name to the requests that it has left, and the monotonic time of its last request.
        self._buckets: dict[str, tuple[float, float]] = {}

    @contextmanager
    def request(self) -> Iterator[PayloadReservation]:
        """Count a request, stream or WebSocket while it is open. Raises ``Overloaded``."""
        if self._open >= self._limits.open:
            raise Overloaded(f"too many concurrent requests (the limit is {self._open}): try again later", 503)
        self._open += 1
        body = PayloadReservation(self)
        try:
            yield body
        finally:
            self._open -= 1
            self.release(body.size)

    def count(self, name: str) -> None:
        """Count a request against the rate limit of the access token called ``name``. Raises ``Overloaded``."""
        now = monotonic()
        rate = self._limits.requests_per_s
        burst = self._limits.burst
        left, counted_at = self._buckets.get(name, (float(burst), now))
        left = min(float(burst), left + (now - counted_at) * rate)
        if left < 1:
            wait_s = math.ceil((1 - left) / rate)
            raise Overloaded(
                f"the token {name!r} has exceeded its rate limit of {rate:g} requests per second: try again in "
                f"{wait_s} s",
                429,
                wait_s,
            )
        self._buckets[name] = left - 1, now

    def check_body(self, size: int) -> None:
        """Raise ``Overloaded`` if there is no room for a payload of this size."""
        if self.body_bytes + size > self._limits.body_bytes:
            raise Overloaded("too many large payloads are in progress: try again later", 503)

    def reserve(self, size: int) -> None:
        """Count a payload until ``release``. Raises ``Overloaded``."""
        self.check_body(size)
        self.body_bytes += size

    def release(self, size: int) -> None:
        self.body_bytes -= size


class PayloadReservation:
    """The memory reserved for one request: its body, and its response until that is sent."""

    def __init__(self, load: LoadLimiter) -> None:
        self.size = 0
        self._load = load

    def grow(self, size: int) -> None:
        """Add to the payloads. Raises ``Overloaded``."""
        self._load.reserve(size)
        self.size += size
