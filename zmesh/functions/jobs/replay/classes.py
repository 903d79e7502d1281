"""Finds the class of a recorded exception.

Stored data never decides which module is imported. A replay skips a step, and with it the step's ``import``
statements. So it runs those of them that name the package of the missing class.
"""

from __future__ import annotations

import dis
import importlib
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any, Final

from zmesh.functions.exceptions import is_substitute

MAX_FUNCTIONS: Final = 100  # that are searched: a step's function, and those that it refers to

ClassName = tuple[str, str]  # the module and the qualified name


def find_class(name: ClassName, function: object) -> type[Exception] | None:
    """The class that the job's handlers know by this name. ``function`` is that of the step that has raised."""
    module, qualified_name = name
    if not is_local(name):
        if _loaded(name) is None:
            _import_like(function, module.partition(".")[0])
        return _loaded(name) or _only_namesake(name)
    # Each call of the function around it makes another class of this name, and only one belongs to this job.
    for each in _reachable(function):
        for value in _closure_of(each):
            if _is_error_class(value) and (value.__module__, value.__qualname__) == (module, qualified_name):
                return value  # type: ignore[no-any-return]  # it was just checked
    return None if is_private_to(name, function) else _only_namesake(name)


def is_local(name: ClassName) -> bool:
    return "<locals>" in name[1]


def is_private_to(name: ClassName, function: object) -> bool:
    """Whether the step makes this class anew at each call, so that no handler outside the step can name it."""
    module, qualified_name = name
    owner = qualified_name.rpartition(".<locals>.")[0]
    owners = [each for each in _reachable(function) if (each.__module__, each.__code__.co_qualname) == (module, owner)]
    # One that raises nothing is a factory, which may return the same class to the job.
    return any(step.opname == "RAISE_VARARGS" for each in owners for step in dis.get_instructions(each))


def _is_error_class(value: object) -> bool:
    return issubclass(type(value), type) and issubclass(value, Exception)  # type: ignore[arg-type]  # it is a class


def _loaded(name: ClassName) -> type[Exception] | None:
    module, qualified_name = name
    found: Any = sys.modules.get(module)
    for part in qualified_name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found if _is_error_class(found) else None


def _only_namesake(name: ClassName) -> type[Exception] | None:
    """A class that no module has as an attribute, or that has moved within its package or out of a script."""
    module, qualified_name = name
    classes = [Exception]
    for kind in classes:
        classes += type.__subclasses__(kind)
    short_name = qualified_name.rpartition(".")[2]
    namesakes = {kind for kind in classes if kind.__name__ == short_name and not _is_artificial(kind)}
    exact = {kind for kind in namesakes if (kind.__module__, kind.__qualname__) == name}
    moved = {kind for kind in namesakes if not is_local(name) and _may_have_moved(module, kind.__module__)}
    found = exact or moved
    return found.pop() if len(found) == 1 else None


def _may_have_moved(old: str, new: str) -> bool:
    """Many libraries have an ``HTTPError``, and one must not be taken for another."""
    return "__main__" in (old, new) or old.partition(".")[0] == new.partition(".")[0]


def stand_in(name: ClassName, bases: tuple[type[Exception], ...]) -> type[Exception]:
    """A class with the name and the bases of one that this process does not have."""
    module, qualified_name = name
    members = {"__module__": module, "__qualname__": qualified_name, "__zmesh_stand_in__": True}
    return type(qualified_name.rpartition(".")[2], bases, members)


def _is_artificial(kind: type) -> bool:
    return "__zmesh_stand_in__" in vars(kind) or is_substitute(kind)


def _import_like(function: object, package: str) -> None:
    for each in _reachable(function):
        for module, names in _imports_of(each):
            if module.partition(".")[0] == package:
                with suppress(Exception):  # the step may try several, and the job is blocked if none has the class
                    importlib.__import__(module, fromlist=names)


def _imports_of(function: FunctionType) -> Iterator[tuple[str, tuple[str, ...]]]:
    """The absolute name of each module that a function imports, and the names that it takes from there."""
    package = function.__globals__.get("__package__") or ""
    for code in _codes_of(function.__code__):
        steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
        for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
            if step.opname == "IMPORT_NAME":
                base = package.rsplit(".", level.argval - 1)[0] if level.argval else ""
                yield ".".join(filter(None, (base, step.argval))), names.argval or ()


def _codes_of(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_of(constant)


def _closure_of(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _reachable(function: Any) -> list[FunctionType]:
    """A function, and those that it refers to: in its closure, in its module, in other modules and on ``self``."""
    owner = type(getattr(function, "__self__", function))
    start = function if inspect.isroutine(function) else type(function).__call__
    found = [each for each in [getattr(start, "__func__", start)] if type(each) is FunctionType]
    for each in found:
        names = [name for code in _codes_of(each.__code__) for name in code.co_names]
        values = [*_closure_of(each), *map(each.__globals__.get, names)]
        spaces = [*owner.__mro__, *(value for value in values if type(value) is type(sys))]
        values += [vars(space).get(name) for space in spaces for name in names]
        for value in values:
            if type(value) is FunctionType and value not in found and len(found) < MAX_FUNCTIONS:
                found.append(value)
    return found
