"""``RouteTable`` finds the route of a request without trying every regular expression."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from starlette.datastructures import URLPath
from starlette.routing import BaseRoute, Match, Route, Router, WebSocketRoute
from starlette.types import Receive, Scope, Send


class RouteTable(BaseRoute):
    """Stands for a list of routes, and matches as that list would in a router.

    Starlette tries each route in turn, which costs a call of a function 35 attempts. This class tries only the routes
    whose fixed beginning occurs in the path. It need not be at the start, because the gateway may be mounted.
    """

    def __init__(self, routes: Sequence[Route | WebSocketRoute]) -> None:
        self.routes = list(routes)
        self._prefixed = [(route.path.partition("{")[0], route) for route in routes]

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        path = scope["path"]
        partial_scope = None
        for prefix, route in self._prefixed:
            if prefix in path:
                match, child_scope = route.matches(scope)
                if match is Match.FULL:
                    return match, {**child_scope, "route": route}
                if match is Match.PARTIAL and partial_scope is None:
                    partial_scope = {**child_scope, "route": route}
        return (Match.NONE, {}) if partial_scope is None else (Match.PARTIAL, partial_scope)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        await scope["route"].handle(scope, receive, send)

    def url_path_for(self, name: str, /, **path_params: Any) -> URLPath:
        return Router(self.routes).url_path_for(name, **path_params)
