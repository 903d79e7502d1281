"""Counts what zmesh holds in this process, so that a leak is reported under the name of its owner."""

import gc
import sys
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from zmesh.base.bounded import BoundedCache, BoundedTable

# These count as parts of their owners.
CONTAINERS = (dict, list, set, deque, BoundedCache, BoundedTable)


def census() -> Counter[str]:
    """The instances of each class, and the entries of each container as ``Class.attribute`` or ``module.name``.

    Entries are counted because the garbage collector does not list strings, numbers and most structs.
    """
    gc.collect()
    counts = Counter[str]()
    for each in gc.get_objects():
        kind = type(each)
        if _is_counted(str(kind.__module__)) and not isinstance(each, type) and kind not in CONTAINERS:
            counts[kind.__name__] += 1
            _count_entries(counts, kind.__name__, _attributes(each))
    for name, module in list(sys.modules.items()):
        if _is_counted(name):
            _count_entries(counts, name, dict(vars(module)))
    return counts


def census_of(root: object) -> Counter[str]:
    """Like ``census``, for the components of one node."""
    counts = Counter[str]()
    for each in components_of(root, with_public=True):
        counts[type(each).__name__] += 1
        _count_entries(counts, type(each).__name__, _attributes(each))
    return counts


def components_of(root: object, *, with_public: bool = False) -> Iterator[object]:
    """The objects of zmesh that ``root`` refers to, directly or not, without those of the simulator.

    The search ends at the classes that ``zmesh`` itself exports, such as ``Agent``, unless ``with_public`` is set.
    """
    seen = {id(root)}
    waiting = [root]
    while waiting:
        for each in gc.get_referents(waiting.pop()):
            module = str(type(each).__module__)
            is_internal = module.startswith("zmesh.") and not module.startswith("zmesh.testing")
            is_component = (is_internal and type(each) not in CONTAINERS) or (with_public and module == "zmesh")
            if id(each) not in seen and (is_component or isinstance(each, (*CONTAINERS, tuple))):
                seen.add(id(each))
                waiting.append(each)
                if is_component:
                    yield each


def bytes_of(root: object) -> Counter[str]:
    """The memory of the components of ``root`` by class, with the containers, strings and numbers that they hold."""
    components = list(components_of(root, with_public=True))
    seen = set(map(id, components))
    sizes = Counter[str]()
    for component in components:
        waiting = [component]
        while waiting:
            each = waiting.pop()
            sizes[type(component).__name__] += sys.getsizeof(each)
            # The garbage collector skips the keys of a dict if all are strings, and the fields of some structs.
            parts = [*gc.get_referents(each), *(each if isinstance(each, dict) else ())]
            parts += [getattr(each, name) for name in getattr(each, "__struct_fields__", ())]
            for part in parts:
                if id(part) not in seen and isinstance(part, (*CONTAINERS, tuple, str, bytes, bytearray, int, float)):
                    seen.add(id(part))
                    waiting.append(part)
    return sizes


def tables_with(names: set[str], root: object) -> set[str]:
    """The dicts and sets in the components of ``root`` that contain all these names, as ``Class.attribute``."""
    return {
        f"{type(component).__name__}.{name}"
        for component in components_of(root)
        for name, value in _attributes(component).items()
        if isinstance(value, dict | set) and all(each in value for each in names)
    }


def _is_counted(module: str) -> bool:
    return module.startswith(("zmesh", "asyncio", "_asyncio")) and not module.startswith("zmesh.testing")


def _attributes(instance: object) -> dict[str, object]:
    found = {}
    with suppress(AttributeError):
        found.update(object.__getattribute__(instance, "__dict__"))
    for kind in type(instance).__mro__:
        for name in vars(kind).get("__slots__", ()):
            with suppress(AttributeError):
                found[name] = object.__getattribute__(instance, name)
    return found


def _count_entries(counts: Counter[str], owner: str, attributes: dict[str, object]) -> None:
    for name, value in attributes.items():
        if issubclass(type(value), CONTAINERS) and not name.startswith("__"):
            entries = list(value.values() if isinstance(value, dict) else value)
            nested = sum(len(entry) for entry in entries if type(entry) in CONTAINERS)
            counts[f"{owner}.{name}"] += len(entries) + nested


def blocks_kept_by(write: Callable[[int], object], count: int = 1000) -> int:
    """How many blocks of memory ``count`` further calls keep, after as many calls have filled the caches."""
    blocks = []
    for first in (0, count):
        for number in range(first, first + count):
            write(number)
        gc.collect()
        blocks.append(sys.getallocatedblocks())
    return blocks[1] - blocks[0]


@contextmanager
def counted_calls() -> Iterator[list[str]]:
    """Yield a list that gets the name of each Python function that this thread calls or resumes during the block."""
    names: list[str] = []

    def record(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            names.append(frame.f_code.co_qualname)

    sys.setprofile(record)
    try:
        yield names
    finally:
        sys.setprofile(None)
