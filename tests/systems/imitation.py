"""An imitation of macOS for any program: ``Program(machine.inside(on_a_mac(command(...))), ...)``."""

import os
from collections.abc import Sequence
from pathlib import Path

MACOS = Path(__file__).with_name("macos")
RUN = 'PYTHONPATH="$0${PYTHONPATH:+:$PYTHONPATH}" exec "$@"'
OPEN_FILES = 256  # the default of macOS


def on_a_mac(command: Sequence[str]) -> list[str]:
    """The command line that runs ``command`` as on a Mac, with the same process id.

    Its Python, and each that it starts, lacks the names of Linux (``macos/sitecustomize.py``). For root, ``/proc`` and
    ``/sys`` are empty too, in a mount namespace that ends with the program.
    """
    script = f"ulimit -Sn {OPEN_FILES} && {RUN}"
    if os.geteuid() != 0:
        return ["sh", "-c", script, str(MACOS), *command]
    hide = "mount -t tmpfs -o ro none /sys && mount -t tmpfs -o ro none /proc"
    return ["unshare", "--mount", "sh", "-c", f"{hide} && {script}", str(MACOS), *command]
