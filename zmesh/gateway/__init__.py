"""The gateway: HTTP and WebSocket for programs, browsers and assistants that are not nodes themselves.

``app(network)`` returns an ASGI application, which you serve or mount. ``zmesh-node --http`` serves it (``server.py``).

To extend the HTTP API, write an ``operation`` (``operations.py``). For other routes, write a module with a list
``routes`` of Starlette routes, and add it to ``ROUTES`` in ``application.py``. In both cases, handlers are only called
for requests with a valid token. ``caller_of(request)`` returns the caller, whose ``check(act, target)`` raises
``Refused`` if the token does not allow the act; the request is interrupted if that changes later (``rights.py``).
``gateway_of(request)`` has the network. A ``NetworkError`` that a handler raises becomes an error response with its
text. Each route needs a row in ``tests/gateway/test_doors.py``.

Public pages and scripts go into a list ``open_routes``. So do WebSockets, because browsers cannot send their token in a
header: ``gateway_of(socket).caller(token)`` returns the owner of a token.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

from zmesh.errors import ConfigurationError

if TYPE_CHECKING:
    from zmesh.gateway.application import app as app
    from zmesh.gateway.limits import Limits as Limits

__all__ = ["Limits", "app"]


@contextmanager
def needed() -> Iterator[None]:
    """Wrap imports of the gateway's libraries. Raises ``ConfigurationError`` if one is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        missing = str(error.name).partition(".")[0]
        if missing == "zmesh":
            raise
        raise ConfigurationError(f"the gateway needs {missing}: pip install 'zmesh-agents[gateway]'") from error


def __getattr__(name: str) -> Any:
    """Import Starlette only when the application is used, because ``zmesh mcp`` does not need it."""
    if name not in __all__:
        raise AttributeError(f"module 'zmesh.gateway' has no attribute {name!r}")
    with needed():
        return getattr(import_module("zmesh.gateway.application"), name)
