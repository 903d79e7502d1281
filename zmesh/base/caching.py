"""``cached_property`` without a lock, as Python has it since 3.12.

In Python 3.11, all instances of a class share one lock for each such property. A child that is forked while another
thread computes a value inherits that lock, and would wait for it for ever.
"""

import functools
from typing import TYPE_CHECKING, Any

__all__ = ["cached_property"]

if TYPE_CHECKING:
    from functools import cached_property  # noqa: TID251  # type checkers know it as a property
else:

    class cached_property(functools.cached_property):  # noqa: N801, TID251  # it replaces that class
        def __get__(self, instance: object, owner: type | None = None) -> Any:
            if instance is None:
                return self
            # If two threads compute the value at once, both get the first result.
            return vars(instance).setdefault(self.attrname, self.func(instance))
