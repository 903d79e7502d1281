"""A griffe extension that prepares the source for mkdocstrings, which renders ``docs/reference/api``.

The extension hides every member and constructor whose docstring begins with "Internal.". It shows defaults
by value instead of by the name of a constant.
"""

from __future__ import annotations

import enum
import importlib
from pathlib import Path
from typing import Any, Final

import griffe

INTERNAL: Final = "Internal."


class PublicApi(griffe.Extension):
    """Adjusts each object while griffe loads the source."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """Drop the second colon with which a docstring introduces an example, because Markdown would show it."""
        if obj.docstring is not None:
            obj.docstring.value = obj.docstring.value.replace("::\n\n", ":\n\n")

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Show the type and the default of a field."""
        if isinstance(attr.annotation, griffe.ExprSubscript) and str(attr.annotation.left) == "Annotated":
            attr.annotation = next(iter(attr.annotation.slice.iterate(flat=False)))  # type: ignore[union-attr]  # a tuple
        is_set_in_init = "instance-attribute" in attr.labels and "class-attribute" not in attr.labels
        attr.value = None if is_set_in_init else _resolved(attr.value, attr.module)

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        """Show the defaults of a function."""
        for parameter in func.parameters:
            parameter.default = _resolved(parameter.default, func.module)

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Hide internal members."""
        for name, member in list(cls.members.items()):
            if member.docstring is not None and member.docstring.value.startswith(INTERNAL):
                del cls.members[name]

    def on_attribute(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Drop labels that say nothing to a user."""
        attr.labels -= {"class-attribute", "instance-attribute"}


def _resolved(default: str | griffe.Expr | None, module: griffe.Module) -> str | griffe.Expr | None:
    """The value of a default that the source gives as a constant, or wraps as ``NetworkConfig`` does."""
    if isinstance(default, griffe.ExprCall) and str(default.function) == "field":
        keywords = {each.name: each.value for each in default.arguments if isinstance(each, griffe.ExprKeyword)}
        if "_unless_set" in str(keywords.get("default")):
            default = keywords["default"]
    if isinstance(default, griffe.ExprCall) and str(default.function) == "_unless_set":
        default = default.arguments[0]
    if not (isinstance(default, griffe.ExprName) and default.name.isupper()):
        return default
    value = getattr(importlib.import_module(module.path), default.name, default)
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, Path):
        return repr(str(value))
    return repr(value) if isinstance(value, int | float | str | bytes | tuple) else default
