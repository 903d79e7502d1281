"""The limits of the gateway's load, and the errors for requests that exceed them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

from msgspec import Struct

from zmesh import NetworkError
from zmesh.base.public import exported_from

MIB: Final = 1024 * 1024
BUSY_S: Final = 1  # when to retry if it is unknown when there will be room


class TooMuch(NetworkError):
    """The gateway cannot accept this request now. ``retry_s`` says when to try again."""

    def __init__(self, text: str, status: int, retry_s: int = BUSY_S) -> None:
        super().__init__(text)
        self.status = status  # 429 if this caller exceeds its limit, 503 if all callers together do
        self.retry_s = retry_s


@exported_from("zmesh.gateway")
class Limits(Struct, frozen=True, kw_only=True):
    """The limits of a gateway's load. A single body has at most ``NetworkConfig.max_message_bytes``."""

    requests_per_s: float = 1000.0  # for one token, on average
    burst: int = 2000  # for one token, at once
    open: int = 4000  # simultaneous requests, streams and WebSockets of all callers
    body_bytes: int = 256 * MIB  # of the requests and responses in progress


class Load:
    """The present load of a gateway."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._open = 0
        self.body_bytes = 0
        self._spent: dict[str, tuple[float, float]] = {}  # by token: the requests it had left, and when

    @contextmanager
    def request(self) -> Iterator[Body]:
        """Count a request, stream or WebSocket while it is open. Raises ``TooMuch``."""
        if self._open >= self._limits.open:
            raise TooMuch(f"{self._open} requests are open here, which is the limit: try again later", 503)
        self._open += 1
        body = Body(self)
        try:
            yield body
        finally:
            self._open -= 1
            self.body_bytes -= body.size

    def count(self, name: str) -> None:
        """Count a request with this token. Raises ``TooMuch``."""
        now = monotonic()
        rate = self._limits.requests_per_s
        burst = self._limits.burst
        left, at = self._spent.get(name, (float(burst), now))
        left = min(float(burst), left + (now - at) * rate)
        if left < 1:
            wait_s = math.ceil((1 - left) / rate)
            raise TooMuch(f"the token {name!r} may ask {rate:g} times a second: try again in {wait_s} s", 429, wait_s)
        self._spent[name] = left - 1, now

    def check_body(self, size: int) -> None:
        """Raise ``TooMuch`` if there is no room for a payload of this size."""
        if self.body_bytes + size > self._limits.body_bytes:
            raise TooMuch("there is no room for this payload beside other large ones: try again later", 503)


class Body:
    """The payloads of one request: its body, and its response until that is sent."""

    def __init__(self, load: Load) -> None:
        self.size = 0
        self._load = load

    def grow(self, size: int) -> None:
        """Add to the payloads. Raises ``TooMuch``."""
        self._load.check_body(size)
        self._load.body_bytes += size
        self.size += size
