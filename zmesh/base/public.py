"""The decorator that gives a public class or function the name of the module that exports it."""

from collections.abc import Callable
from functools import cache
from typing import Any, ForwardRef, TypeVar

Exported = TypeVar("Exported", bound=Callable[..., Any])

BUILT_IN_TYPES = frozenset({"bool", "bytes", "float", "int", "str"})  # these resolve in any module


def exported_from(module: str) -> Callable[[Exported], Exported]:
    """Set ``__module__`` to the public module, such as ``"zmesh"``. Put it above all other decorators.

    Pickles, tracebacks and ``repr`` then use the public name, so the definition can move without breaking a pickle.
    """

    def decorate(exported: Exported) -> Exported:
        if isinstance(exported, type):
            _bind_annotations(exported)
        exported.__module__ = module
        return exported

    return decorate


def _bind_annotations(cls: type) -> None:
    """Make the class's string annotations resolve in the module that defines it.

    ``typing.get_type_hints``, msgspec and pydantic evaluate them in ``cls.__module__``, which lacks the file's imports.
    """
    annotations = vars(cls).get("__annotations__", {})
    dataclass_fields = vars(cls).get("__dataclass_fields__", {})
    for name, annotation in annotations.items():
        source = annotation
        if isinstance(annotation, ForwardRef) and annotation.__forward_module__ is None:  # the field of a NamedTuple
            source = annotation.__forward_arg__
        if not isinstance(source, str) or source in BUILT_IN_TYPES:
            continue
        annotations[name] = _reference(source, cls.__module__)
        if name in dataclass_fields:
            dataclass_fields[name].type = annotations[name]


@cache
def _reference(source: str, module: str) -> ForwardRef:
    return ForwardRef(source, module=module, is_class=True)
