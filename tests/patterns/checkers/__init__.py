"""Seeded checkers of the socket patterns, on real sockets. ``python -m tests.patterns.checkers --help`` explains them.

A seed decides the sizes, options and faults. It cannot decide the timing, so a failure may need several runs to recur.

- ``invariants``: what must hold, and how a violation is reported.
- ``programs``: a server, broker or worker in a process of its own.
- ``trial``: runs one scenario through faults and overload.
- ``scenarios``: the programs, the clients and the overload of each pattern.
- ``threads``: the checks of the blocking classes under several threads and signal handlers.
"""
