"""The decorator that gives a public class or function the name of the module that exports it."""

import sys
from collections.abc import Callable
from typing import Any, TypeVar

Exported = TypeVar("Exported", bound=Callable[..., Any])

# Most annotations are one of these, and a lookup is much quicker than an evaluation.
BUILT_IN_TYPES = {kind.__name__: kind for kind in (bool, bytes, float, int, str)}


def exported_from(module: str) -> Callable[[Exported], Exported]:
    """Set ``__module__`` to the public module, such as ``"zmesh"``. Put it above all other decorators.

    Job histories store ``__module__`` in step identities, snapshots and recorded errors, and tracebacks show it. With
    the public name there, the definition can move to another file. The types of a class's fields must be defined above
    the class.
    """

    def decorate(exported: Exported) -> Exported:
        if isinstance(exported, type):
            _evaluate_annotations(exported)
        exported.__module__ = module
        return exported

    return decorate


def _evaluate_annotations(cls: type) -> None:
    """Replace the class's string annotations by types, while ``__module__`` still names the file that defines it.

    ``typing.get_type_hints``, msgspec and pydantic would later look for their names in the public module. They
    even do so for a ``ForwardRef`` that names its module.
    """
    annotations = cls.__annotations__
    dataclass_fields = vars(cls).get("__dataclass_fields__", {})
    for name, annotation in annotations.items():
        source = getattr(annotation, "__forward_arg__", annotation)  # NamedTuple and TypedDict wrap the string
        if not isinstance(source, str):
            continue
        if source in BUILT_IN_TYPES:
            annotations[name] = BUILT_IN_TYPES[source]
        else:
            namespace = vars(sys.modules[cls.__module__])
            annotations[name] = eval(source, namespace, {cls.__name__: cls})  # noqa: S307 - zmesh's own source
        if name in dataclass_fields:
            dataclass_fields[name].type = annotations[name]
