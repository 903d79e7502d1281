"""``app``, which assembles the gateway as an ASGI application.

Every request first passes ``_RequestFilter``, which checks its origin and the load. Unless its route is public, it then
passes ``_Authenticator``, which checks its token. A ``NetworkError`` from a handler becomes a JSON response, with the
status from ``status_of``.

The layers share these entries of ``scope["state"]``:

- ``body``: the memory that is reserved for the request's body and its response.
- ``caller``: the owner of the request's token.
- ``authorized``: interrupts the request if it *loses a right*, because the token or the policy changes while it runs.
- ``has_begun``: set once the response starts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

import msgspec
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect, HTTPConnection, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Match, Mount, Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zmesh import (
    AgentNetwork,
    NetworkError,
    NotJoined,
    Refused,
)
from zmesh.base.public import exported_from
from zmesh.frontend.authorization import AuthorizedRequest
from zmesh.frontend.errors import Overloaded, Unauthenticated, status_of
from zmesh.gateway.a2a import endpoint as a2a
from zmesh.gateway.http import dashboard, dead_letters, jobs, rest, state_page
from zmesh.gateway.http.context import authenticate, gateway_of
from zmesh.gateway.http.operations import OPERATIONS
from zmesh.gateway.http.route_table import RouteTable
from zmesh.gateway.http.sse import TEMPORARY_STATUSES, is_event_source, reconnect_later
from zmesh.gateway.limits import Limits
from zmesh.gateway.mcp import endpoint as mcp
from zmesh.gateway.services.functions import problem_of
from zmesh.gateway.services.gateway import Gateway
from zmesh.gateway.websocket import endpoint as websocket

# These modules define the routes. Each may have a list ``routes``, which need a token, and a list ``open_routes``,
# which do not.
ROUTES: Final = (rest, jobs, dead_letters, mcp, a2a, dashboard, state_page, websocket)
# Browsers may cache the answer to a CORS preflight request for this long.
PREFLIGHT_S: Final = 600
# As in nginx, this status stands for a client that has disconnected. Nobody reads the response.
CLIENT_HAS_GONE: Final = 499


@exported_from("zmesh.gateway")
def app(network: AgentNetwork, *, origins: Sequence[str] = (), limits: Limits | None = None) -> Starlette:
    """Return the HTTP gateway as an ASGI application, to serve with uvicorn or mount in your own application.

    Callers must send a token, which ``zmesh token`` creates on this machine.

    Args:
        network: The node that handles the requests. The gateway answers once it has joined.
        origins: Other websites whose scripts may call, such as ``https://app.example.org``.
        limits: The limits on request rates, open requests and memory.
    """
    protected = [operation.route() for operation in OPERATIONS]
    protected += [route for module in ROUTES for route in getattr(module, "routes", ())]
    public = [route for module in ROUTES for route in getattr(module, "open_routes", ())]
    # Browsers send origins in lower case, and without a trailing slash.
    origins = [origin.lower().removesuffix("/") for origin in origins]
    gateway = Gateway(network, limits or Limits())
    application = Starlette(
        routes=[
            RouteTable(public),
            Mount("", app=Router([RouteTable(protected)], middleware=[Middleware(_Authenticator)])),
        ],
        middleware=[Middleware(_RequestFilter, gateway=gateway, origins=frozenset(origins)), *_cross_origin(origins)],
        exception_handlers={
            NetworkError: _handle_error,
            HTTPException: _handle_http_error,
            ClientDisconnect: _handle_disconnect,
        },
    )
    application.state.gateway = gateway
    application.state.routes = protected
    application.state.sessions = websocket.SessionTable(gateway)
    return application


def _cross_origin(origins: Sequence[str]) -> list[Middleware]:
    if not origins:
        return []
    return [
        Middleware(
            CORSMiddleware,
            allow_origins=list(origins),
            allow_methods=["*"],
            allow_headers=["*"],
            expose_headers=["*"],
            max_age=PREFLIGHT_S,
        )
    ]


class _RequestFilter:
    """Refuses requests from pages of other origins, and requests over the limits, before any other processing."""

    def __init__(self, app: ASGIApp, gateway: Gateway, origins: frozenset[str]) -> None:
        self._app = app
        self._gateway = gateway
        self._origins = origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        try:
            self._check_origin(HTTPConnection(scope))
            with self._gateway.load.request() as reservation:
                scope.setdefault("state", {})["body"] = reservation
                await self._app(scope, receive, _with_headers(scope, send) if scope["type"] == "http" else send)
        except (Refused, Overloaded) as error:
            await _error_response(scope, error)(scope, receive, send)
        except asyncio.CancelledError:
            # A request that is cancelled because the gateway shuts down gets an error response.
            if scope["type"] != "http" or not self._gateway.closing.done():
                raise
            # If the response has already begun, no error can be sent, and it is left incomplete.
            if "has_begun" not in scope["state"]:
                closing = NotJoined("this node is shutting down: use another node's gateway")
                await _error_response(scope, closing)(scope, receive, send)

    def _check_origin(self, connection: HTTPConnection) -> None:
        """Check the header ``Origin``, in which browsers name the page whose script calls. Other clients omit it.

        Behind a proxy, ``Host`` may be the gateway's own address. Then ``Sec-Fetch-Site`` shows whether the browser
        regards the request as same-origin.
        """
        headers = connection.headers
        origin = headers.get("origin")
        if origin is None or origin in self._origins or headers.get("sec-fetch-site") == "same-origin":
            return
        _, _, origin_host = origin.partition("://")
        if origin_host != headers.get("host"):
            raise Refused(
                f"the origin {origin!r:.200} is not allowed to call this gateway: allow it with --http-origin"
            )


def _with_headers(scope: Scope, send: Send) -> Send:
    """Wrap ``send`` to note when the response begins, and to add security headers.

    Agents can answer with any content, so browsers must neither guess its type nor run it.
    """

    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            scope["state"]["has_begun"] = True
            # From now on, a lost right can no longer be reported by an error response.
            authorized = scope["state"].get("authorized")
            if authorized is not None:
                authorized.stop_cancelling()
            headers = MutableHeaders(scope=message)
            headers.setdefault("X-Content-Type-Options", "nosniff")
            headers.setdefault("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'")
            headers.setdefault("Cache-Control", "no-store")
        await send(message)

    return sending


class _Authenticator:
    """Refuses requests without a valid token, and interrupts those that lose a right before their answer begins.

    Messages that a handler sends continue the caller's trace.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection = HTTPConnection(scope)
        gateway = gateway_of(connection)
        caller = authenticate(connection)
        scope["state"]["caller"] = caller
        # This raises ``Overloaded`` if the token has exceeded its rate limit.
        gateway.load.count(caller.name)
        authorized = AuthorizedRequest(caller)
        scope["state"]["authorized"] = authorized
        with authorized, gateway.network.continue_trace(connection.headers if scope["type"] == "http" else {}):
            await self._app(scope, receive, send)


def _error_response(scope: Scope, error: NetworkError) -> Response:
    """Convert an error to a response. ``problem_of`` gives the JSON body, with the error's name and text."""
    status = status_of(error)
    if status in TEMPORARY_STATUSES and is_event_source(scope):
        # A browser's ``EventSource`` never reconnects after an error status, so it gets the error as an event.
        return reconnect_later(error)
    headers = {}
    if isinstance(error, Unauthenticated):
        headers["WWW-Authenticate"] = "Bearer"
    if isinstance(error, Overloaded):
        headers["Retry-After"] = str(error.retry_s)
    problem = problem_of(error, scope["state"].get("caller"))
    return JSONResponse(msgspec.to_builtins(problem), status, headers)


async def _handle_error(request: Request, error: Exception) -> Response:
    caller = request.scope["state"].get("caller")
    if caller is not None:
        caller.record_refusal(error)
    return _error_response(request.scope, error if isinstance(error, NetworkError) else NetworkError(str(error)))


async def _handle_http_error(request: Request, error: Exception) -> Response:
    """Explain Starlette's own errors: an unknown path, or a method that the path does not support."""
    status, headers = (error.status_code, error.headers) if isinstance(error, HTTPException) else (500, None)
    text = f"unknown path {request.url.path}: {request.scope.get('root_path', '')}/openapi.json lists all paths"
    # Starlette lists only the methods of the first route with this path, so collect those of all routes.
    if headers and "Allow" in headers:
        routes = [route for route in request.app.state.routes if route.matches(request.scope)[0] is not Match.NONE]
        headers = {"Allow": ", ".join(sorted({method for route in routes for method in route.methods}))}
        text = f"{request.url.path} takes {headers['Allow']}, not {request.method}"
    return JSONResponse({"error": HTTPStatus(status).phrase.replace(" ", ""), "text": text}, status, headers)


async def _handle_disconnect(_: Request, __: Exception) -> Response:
    return Response(status_code=CLIENT_HAS_GONE)
