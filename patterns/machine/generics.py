"""``StaticGeneric``: a base class that is ``typing.Generic`` for type checkers only.

Python rejects ``class Mine(Generic[T], Base)`` if ``Base`` inherits from ``Generic``. A released class that gains a
type parameter therefore uses ``StaticGeneric``, unless it has always inherited from ``Generic``.
"""

from __future__ import annotations

from types import GenericAlias
from typing import TYPE_CHECKING, NamedTuple

__all__ = ["StaticGeneric"]

if TYPE_CHECKING:
    from typing import Generic as StaticGeneric
else:

    class _Subscriptable:
        __slots__ = ()

        def __class_getitem__(cls, item: object) -> object:
            # A user's subclass may list ``Generic`` after this class.
            inherited = getattr(super(), "__class_getitem__", None)
            return GenericAlias(cls, item) if inherited is None else inherited(item)

    class _StaticGeneric:
        def __getitem__(self, item: object) -> _StaticGeneric:
            return self

        def __mro_entries__(self, bases: tuple[object, ...]) -> tuple[type, ...]:
            # A named tuple allows no further base class, and is subscriptable like every tuple.
            return () if NamedTuple in bases else (_Subscriptable,)

    StaticGeneric = _StaticGeneric()
