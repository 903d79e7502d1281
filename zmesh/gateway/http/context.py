"""What the handlers of routes know about a request: its gateway, and who is calling.

``gateway/application.py`` authenticates a request before its handler runs, and leaves the results in the ASGI scope.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from starlette.requests import HTTPConnection

from zmesh.frontend.auditing import audited
from zmesh.frontend.authorization import AuthorizedRequest, Caller, Frontend
from zmesh.gateway.services.gateway import Gateway


def authenticate(connection: HTTPConnection) -> Caller:
    """Identify the sender of a request by its header. Raises ``Unauthenticated``."""
    kind, _, token = connection.headers.get("authorization", "").partition(" ")
    path = connection.scope["path"].removeprefix(connection.scope.get("root_path", ""))
    if path == "/mcp":
        frontend = Frontend.MCP
    elif path.startswith("/a2a/"):
        frontend = Frontend.A2A
    else:
        frontend = Frontend.HTTP
    return gateway_of(connection).caller(token if kind.lower() == "bearer" else "", frontend, address_of(connection))


def address_of(connection: HTTPConnection) -> str:
    """The host that a connection comes from; "" if the server does not say."""
    client = connection.scope.get("client")
    return str(client[0]) if client else ""


def gateway_of(connection: HTTPConnection) -> Gateway:
    """The gateway that received a request."""
    gateway: Gateway = connection.app.state.gateway
    return gateway


def caller_of(connection: HTTPConnection) -> Caller:
    """The sender of an authenticated request."""
    caller: Caller = connection.scope["state"]["caller"]
    return caller


def audited_call(connection: HTTPConnection, function: str, *options: str) -> AbstractContextManager[object]:
    """Record a call in the audit log if its request asks for that.

    The dashboard does, because a person's ``zmesh call`` is recorded too. The calls of programs would flood the log.
    """
    if connection.headers.get("zmesh-audit") != "true":
        return nullcontext()
    return audited(caller_of(connection), "call", function, *options)


def authorized_request_of(connection: HTTPConnection) -> AuthorizedRequest:
    """The authorization of an authenticated request."""
    authorized: AuthorizedRequest = connection.scope["state"]["authorized"]
    return authorized
