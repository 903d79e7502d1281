"""Defines the operations of the HTTP API, with their routes and parameters, and describes them in OpenAPI.

An *operation* is one HTTP method on one path. Decorating a handler with ``@operation`` adds it to ``OPERATIONS``, from
which both the routes and the OpenAPI document are built.

``Problem`` is the JSON body of every error response.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmesh import UsageError
from zmesh.base.config import nearest
from zmesh.base.version import __version__
from zmesh.gateway.services.functions import Problem

Handler = Callable[[Request, Any], Awaitable[Response]]
HandlerT = TypeVar("HandlerT", bound=Handler)

# A JSON schema refers to a named type by this path.
_REF_TEMPLATE: Final = "#/components/schemas/{name}"


class QueryParams(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters of an operation. The ``Meta`` of each field describes it."""


def parse_params[ParamsT: "QueryParams"](request: Request, kind: type[ParamsT]) -> ParamsT:
    """Parse the query parameters of a request. Raises ``UsageError``."""
    given = dict(request.query_params)
    try:
        return msgspec.convert(given, kind, strict=False)
    except msgspec.ValidationError:
        # Find the parameter at fault, so that the error can name it and its valid values.
        _, components = msgspec.json.schema_components((kind,), ref_template=_REF_TEMPLATE)
        schemas = components[kind.__name__]["properties"]
        for name, value in given.items():
            if name not in schemas:
                advice = nearest(name, schemas) if schemas else " here"
                raise UsageError(f"unknown parameter {name!r:.80}{advice}") from None
            try:
                msgspec.convert({name: value}, kind, strict=False)
            except msgspec.ValidationError:
                valid = _valid_values(schemas[name], components)
                raise UsageError(f"{name} must be {valid}, not {value!r:.80}") from None
        raise


def _valid_values(schema: Mapping[str, Any], components: Mapping[str, Any]) -> str:
    """The valid values of a parameter, in words."""
    # For an optional parameter, describe the type that is not null.
    if "anyOf" in schema:
        schema = next(each for each in schema["anyOf"] if each.get("type") != "null")
    if "$ref" in schema:
        schema = components[schema["$ref"].rpartition("/")[2]]
    if "enum" in schema:
        return f"one of {', '.join(schema['enum'])}"
    words = {"number": "a number", "integer": "a whole number", "boolean": "true or false"}
    limits = {"exclusiveMinimum": "above", "minimum": "from", "maximum": "to"}
    type_name = words.get(schema["type"], "a string")
    bounds = [f"{word} {schema[limit]:g}" for limit, word in limits.items() if limit in schema]
    return " ".join([type_name, *bounds])


class Payload(msgspec.Struct, frozen=True):
    """Marks a response that is not JSON, but the bytes of an agent's answer or a value."""


class Operation(msgspec.Struct, frozen=True):
    """One route of the HTTP API, with all that is needed to serve it and to describe it in OpenAPI.

    ``answer`` is the type of its JSON response, or ``Payload``, or a mapping of a stream's events to their types.
    """

    method: str
    path: str
    params: type[QueryParams]
    answer: Any
    handler: Handler
    status: int = 200
    # If this is true, the request's body is a payload of arbitrary bytes.
    has_body: bool = False
    # If this is true, the request's body is one JSON value.
    takes_json: bool = False

    def route(self) -> Route:
        """The Starlette route."""

        async def endpoint(request: Request) -> Response:
            return await self.handler(request, parse_params(request, self.params))

        return Route(self.path, endpoint, methods=[self.method], name=self.handler.__name__)


OPERATIONS: Final[list[Operation]] = []


def operation(
    method: str, path: str, params: type[QueryParams], answer: Any, *, status: int = 200, **body: bool
) -> Callable[[HandlerT], HandlerT]:
    """Register the decorated function as an operation. Its docstring is the description in OpenAPI.

    If the request has a body, pass ``has_body=True`` for arbitrary bytes, or ``takes_json=True`` for a JSON value.
    """

    def add(handler: HandlerT) -> HandlerT:
        OPERATIONS.append(Operation(method, path, params, answer, handler, status, **body))
        return handler

    return add


# -- OpenAPI -----------------------------------------------------------------------------------------------------------

# A payload can have any media type, but tools that generate client code ignore */*. They use the first type that they
# know, so the types are listed one by one, with raw bytes first.
_BYTES: Final[Mapping[str, object]] = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}
_PAYLOAD: Final = {**_BYTES, "text/plain": {"schema": {"type": "string"}}, "application/json": {"schema": {}}}


def openapi_document(operations: Iterable[Operation]) -> dict[str, Any]:
    """Describe the operations in OpenAPI 3.1."""
    # Each ``Operation`` is called ``route`` below, because ``operation`` is the decorator.
    operations = list(operations)

    # Generate the schemas of all types together, so that they share their components.
    types = dict.fromkeys([Problem, *(route.params for route in operations)])
    for route in operations:
        answer_types = route.answer.values() if isinstance(route.answer, Mapping) else [route.answer]
        types |= dict.fromkeys(answer_types)
    schemas, components = msgspec.json.schema_components(tuple(types), ref_template=_REF_TEMPLATE)
    _loosen_tuples([schemas, components])
    schema_of = dict(zip(types, schemas, strict=True))

    paths: dict[str, dict[str, object]] = {}
    for route in operations:
        # Starlette's ``{key:path}`` is ``{key}`` in OpenAPI.
        path = re.sub(r"\{(\w+):path\}", r"{\1}", route.path)
        methods = paths.setdefault(path, {})
        methods[route.method.lower()] = _describe_operation(route, path, schema_of, components)

    for kind in types:
        if isinstance(kind, type) and issubclass(kind, QueryParams | Payload):
            # These classes are already described within the operations.
            components.pop(kind.__name__, None)
    return {
        "openapi": "3.1.0",
        "info": {"title": "zmesh", "version": __version__},
        "paths": paths,
        "components": {"schemas": components, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{"token": []}],
    }


def _loosen_tuples(part: object) -> None:
    """Remove ``items: false``, which generators of clients cannot read. ``maxItems`` says the same."""
    if isinstance(part, dict):
        if part.get("items") is False:
            del part["items"]
        part = list(part.values())
    if isinstance(part, list | tuple):
        for each in part:
            _loosen_tuples(each)


def _describe_operation(
    route: Operation, path: str, schema_of: Mapping[Any, Any], components: Mapping[str, Any]
) -> object:
    text = inspect.getdoc(route.handler) or ""
    summary, _, more = text.partition("\n\n")
    params = components[route.params.__name__]
    parameters: list[object] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"\{(\w+)\}", path)
    ]
    for name, shared_schema in params["properties"].items():
        schema = dict(shared_schema)
        description = schema.pop("description", "")
        parameters.append({"name": name, "in": "query", "description": description, "schema": schema})
    answers = {
        str(route.status): {"description": "done", "content": _content(route.answer, schema_of)},
        "default": {
            "description": "it failed",
            "content": {"application/json": {"schema": schema_of[Problem]}},
        },
    }
    described = {
        "operationId": route.handler.__name__,
        "summary": " ".join(summary.split()),
        "description": " ".join(more.split()),
        "parameters": parameters,
        "responses": answers,
    }
    if route.takes_json:
        return described | {"requestBody": {"required": True, "content": {"application/json": {"schema": {}}}}}
    if route.has_body:
        return described | {"requestBody": {"content": _BYTES}}
    return described


def _content(answer: Any, schema_of: Mapping[Any, Any]) -> object:
    if answer is Payload:
        return _PAYLOAD
    # OpenAPI 3.1 cannot describe server-sent events, so the extension ``x-events`` lists the types of their data.
    if isinstance(answer, Mapping):
        events = {name: schema_of[each] for name, each in answer.items()}
        return {"text/event-stream": {"schema": {"type": "string"}, "x-events": events}}
    return {"application/json": {"schema": schema_of[answer]}}
