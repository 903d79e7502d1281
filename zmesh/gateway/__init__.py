"""The gateway: HTTP, WebSocket, ZeroMQ, MCP and A2A for programs, browsers and AI assistants that are not nodes.

A client of the gateway needs no zmesh and no certificate, only a bearer token from ``zmesh token``. The gateway runs
inside a node, checks each request against the token's rights, and then performs it with the node's public API. Each
protocol is a *frontend*, which only parses and formats. What a client may see and do is decided once, in ``services/``,
so it is the same for all frontends. ``app(network)`` returns an ASGI application, which you serve or mount;
``zmesh-node --http`` serves it.

- ``application.py``: assembles the routes and the middleware, and maps errors to HTTP statuses.
- ``server.py``: serves the application with uvicorn, with TLS and with limits on connections.
- ``limits.py``: rate limits, and limits on open requests and their memory.
- ``raw_json.py``: takes a request apart without decoding the arguments in it.
- ``validation.py``: validates values against the JSON schemas that clients declare.
- ``coercion.py``: typed values from the free text that language models write.
- ``metrics.py``: the node's Prometheus metrics.
- ``scraped_health.py``: asks the other nodes about the mesh's health, for the metrics.
- ``services/``: the operations that all frontends share, beside those of ``zmesh.frontend``.
- ``http/``, ``websocket/``, ``zeromq/``, ``mcp/``, ``a2a/``: the frontends.
- ``static/``: the dashboard, the JavaScript client ``zmesh.js``, a Grafana dashboard and Prometheus alerts.

To extend the HTTP API, write an ``operation`` (``http/operations.py``). For other routes, write a module with a list
``routes`` of Starlette routes, and add it to ``ROUTES`` in ``application.py``. In both cases, handlers are only called
for requests with a valid token. ``caller_of(request)`` returns the caller, whose ``check(act, target)`` raises
``Refused`` if the token does not allow the action; the request is interrupted if that changes later.
``gateway_of(request)`` has the network. A ``NetworkError`` that a handler raises becomes an error response with its
text. Each route needs a row in ``tests/gateway/test_authorization.py``.

Public pages and scripts go into a list ``open_routes``. So do WebSockets, because browsers cannot send their token in a
header: ``gateway_of(socket).caller(token)`` returns the owner of a token.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any

from zmesh.base.extras import install_advice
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
        raise ConfigurationError(f"the gateway needs {missing}; {install_advice('gateway')}") from error


def __getattr__(name: str) -> Any:
    """Import Starlette only when the application is used, because ``zmesh mcp`` does not need it."""
    if name not in __all__:
        raise AttributeError(f"module 'zmesh.gateway' has no attribute {name!r}")
    with needed():
        return getattr(import_module("zmesh.gateway.application"), name)
