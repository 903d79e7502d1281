"""Checks that this process has the rights that a pattern's contexts and endpoints need.

Without them, libzmq would abort the process, or retry a connection forever in silence. Each check raises
``ConfigurationError``.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Sequence
from typing import Any, Final

import zmq

from zmesh.base.system import HAS_UNIX_SOCKETS, private_socket
from zmesh.base.system.restrictions import (
    check_can_bind,
    check_can_connect,
    check_can_start_context,
    explaining_restrictions,
)
from zmesh.errors import ConfigurationError

_TCP_ENDPOINT: Final = re.compile(r"tcp://(?:(?P<source>.*):[^:]*;)?(?P<host>.*):[^:]*")
_checked_contexts: Final[weakref.WeakSet[zmq.Context[Any]]] = weakref.WeakSet()


def new_context() -> zmq.Context[Any]:
    """Create a context, whose first socket must follow at once."""
    check_can_start_context()
    context: zmq.Context[Any] = zmq.Context()
    _checked_contexts.add(context)
    return context


def check_context(context: zmq.Context[Any]) -> None:
    """Check each context once, before its first use here. libzmq does not tell whether its threads run already."""
    if context not in _checked_contexts:
        check_can_start_context(int(context.get(zmq.IO_THREADS)))
        _checked_contexts.add(context)


def check_bind(socket: zmq.Socket[Any], endpoint: str) -> None:
    tcp = _TCP_ENDPOINT.fullmatch(endpoint)
    if tcp is None:
        _check_ipc(endpoint)
    else:
        check_can_bind(tcp["host"].strip("[]"), is_dual_stack=bool(socket.get(zmq.IPV6)))


def check_source_address(socket: zmq.Socket[Any], endpoint: str) -> None:
    """Check the address that libzmq binds before it connects to "tcp://SOURCE:PORT;HOST:PORT"."""
    tcp = _TCP_ENDPOINT.fullmatch(endpoint)
    if tcp is not None and tcp["source"] is not None:
        check_can_bind(tcp["source"].strip("[]"), is_dual_stack=bool(socket.get(zmq.IPV6)))


def check_any_reachable(endpoints: Sequence[str]) -> None:
    """Check that the address family of at least one endpoint is allowed, because the others may be alternatives."""
    errors = []
    for endpoint in endpoints:
        tcp = _TCP_ENDPOINT.fullmatch(endpoint)
        try:
            if tcp is None:
                _check_ipc(endpoint)
            else:
                check_can_connect(tcp["host"], is_dual_stack=True)
            return
        except ConfigurationError as error:
            errors.append(error)
    if errors:
        raise errors[0]


def _check_ipc(endpoint: str) -> None:
    if endpoint.startswith("ipc://") and HAS_UNIX_SOCKETS:
        with explaining_restrictions():
            private_socket().close()
