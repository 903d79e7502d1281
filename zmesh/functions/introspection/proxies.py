"""``FunctionProxy``: gives a ``Remote`` its function's signature, so that LLM agent frameworks accept it as a tool."""

from __future__ import annotations

import inspect
import keyword
import re
from functools import cached_property
from inspect import Parameter
from typing import Annotated, Any, Final, Self

from zmesh.base.signatures import declared_signature
from zmesh.functions.callee import Callee
from zmesh.serialization.references import Schema, copied, referenced_name, subschemas

_JSON_TYPES: Final = {"string": str, "integer": int, "number": float, "boolean": bool, "array": list, "object": dict}
_UNKNOWN_SIGNATURE: Final = declared_signature(lambda *args, **kwargs: None)
# Model vendors refuse a tool whose name has other characters, such as the dot in ``Chat.say``.
_NOT_IN_TOOL_NAMES: Final = re.compile(r"[^\w-]")


async def _coroutine_function() -> None:
    """``inspect.iscoroutinefunction`` recognizes an async proxy by the flags of this code."""


class FunctionProxy:
    """The base of all remotes. It has the attributes by which ``inspect`` and ``typing`` describe a function.

    It has no ``__wrapped__``, because that would reveal the function's ``Context`` parameter, and a worker would serve
    each remote that it finds in a module.
    """

    def __init__(self, callee: Callee, *, is_async: bool) -> None:
        # The user has passed ``remote`` the function itself, an item of ``functions()``, or only a name.
        if callee.signature is not None:
            signature = callee.signature.for_callers
            docstring = callee.signature.text
        elif callee.info is not None:
            signature = _signature_of_schema(callee.info.arguments)
            docstring = callee.info.description
        else:
            self.__signature__ = _UNKNOWN_SIGNATURE
            return
        if callee.key is not None:
            # The remote supplies the actor's key itself.
            unbound = [parameter for parameter in signature.parameters.values() if parameter.name != "key"]
            signature = signature.replace(parameters=unbound)
        self.__name__ = self.__qualname__ = _NOT_IN_TOOL_NAMES.sub("_", callee.name)
        self.__doc__ = docstring or f"Call the function {callee.name}."
        self.__signature__ = signature
        annotations = {name: parameter.annotation for name, parameter in signature.parameters.items()}
        annotations["return"] = signature.return_annotation
        self.__annotations__ = annotations
        self.__annotate__ = lambda _format: annotations  # ``functools.wraps`` copies only this.
        if is_async:
            # ``inspect`` treats an object as a function only if it has these attributes too.
            self.__code__ = _coroutine_function.__code__
            self.__defaults__ = self.__kwdefaults__ = None

    @cached_property
    def __name__(self) -> str:
        # This runs only if ``__init__`` has set no name, because an instance's attribute hides a cached property.
        raise AttributeError(
            f"{self!r} does not know its parameters, so it has no __name__ and cannot be a tool: pass remote() the "
            "function itself, or an item of functions()"
        )

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        """Act as a static method. This satisfies ``inspect.isroutine``, which the OpenAI Agents SDK requires."""
        return self


class _ParameterSchema:
    """The metadata of an annotation, from which pydantic takes the JSON schema of a parameter."""

    def __init__(self, schema: Schema, definitions: dict[str, Schema]) -> None:
        self._schema = schema
        self._definitions = definitions

    def __get_pydantic_json_schema__(self, _core_schema: object, _handler: object) -> Schema:
        """Return the schema with each definition inlined at its first use, as pydantic rejects foreign references."""
        schema = copied(self._schema)
        unused = copied(self._definitions)
        while references := [part for part in subschemas(schema) if "$ref" in part]:
            for part in references:
                name = referenced_name(part) or ""
                del part["$ref"]
                definition = unused.pop(name, {"description": f"Another {name}, with the same schema."})
                # The part's own keywords take precedence.
                part.update(definition | part)
        return schema


def _signature_of_schema(arguments: Schema) -> inspect.Signature:
    """The signature of a function that takes the JSON values of this schema."""
    parameters = []
    properties = arguments.get("properties", {})
    for name, schema in properties.items():
        if name.isidentifier() and not keyword.iskeyword(name) and isinstance(schema, dict):
            kind: Any = _JSON_TYPES.get(str(schema.get("type")), Any)
            annotation = Annotated[kind, _ParameterSchema(schema, arguments.get("$defs", {}))]
            default = Parameter.empty if name in arguments.get("required", ()) else schema.get("default")
            parameters.append(Parameter(name, Parameter.KEYWORD_ONLY, default=default, annotation=annotation))
    # A function in another language can have parameters that Python cannot declare, such as ``from``.
    if len(parameters) < len(properties):
        parameters.append(Parameter("kwargs", Parameter.VAR_KEYWORD, annotation=Any))
    return inspect.Signature(parameters, return_annotation=Any)
