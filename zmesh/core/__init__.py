"""Protocol cores without input or output: no sockets, no clock, no randomness of their own.

All have the same shape. Inputs (``receive``, ``handle_timeout`` and named events) take the time as an argument and
return an ordered list of effects. ``next_deadline`` says when to call ``handle_timeout``. The drivers are in
``zmesh/control``, ``zmesh/messaging`` and ``zmesh/state``.
"""

__all__: list[str] = []
