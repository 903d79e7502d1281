"""The entry points of ``zmesh`` and ``zmesh-node``."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator

from zmesh.base.version import __version__
from zmesh.errors import ConfigurationError
from zmesh.tools.framework.interrupts import loading


def zmesh() -> int:
    """Run ``zmesh``. Returns the exit code."""
    if _printed_version():
        return 0
    with _loading("zmesh"):
        from zmesh.tools.framework.console import ExitCode
        from zmesh.tools.main import main
    try:
        return main()
    except KeyboardInterrupt:  # a second one, while the first was handled
        return ExitCode.INTERRUPTED
    finally:  # a further one would print a traceback while Python exits
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, lambda *_: os._exit(ExitCode.INTERRUPTED))


def zmesh_node() -> int:
    """Run ``zmesh-node``. Returns the exit code."""
    if _printed_version():
        return 0
    with _loading("zmesh-node"):
        from zmesh.tools.hash_seed import HashSeed

        hash_seed = HashSeed()
        hash_seed.adopt_remembered()
        from zmesh.tools.node import main
    return main(hash_seed=hash_seed)


@contextlib.contextmanager
def _loading(program: str) -> Iterator[None]:
    try:
        with loading():
            yield
    except ConfigurationError as error:  # on Windows
        print(f"{program}: {error}", file=sys.stderr)
        raise SystemExit(2) from None


def _printed_version() -> bool:
    """Answer ``--version`` without loading the program. If writing fails, the program tries it, and explains."""
    try:
        return sys.argv[1:] == ["--version"] and os.write(1, f"zmesh-agents {__version__}\n".encode()) > 0
    except OSError:
        return False
