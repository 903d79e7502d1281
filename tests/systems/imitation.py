"""An imitation of macOS for any program: ``Program(machine.inside(on_a_mac(command(...))), ...)``.

``python -m tests.systems.imitation ARGUMENTS`` runs Python itself in that way, as ``make test-macos`` does.
"""

import os
import subprocess
import sys
import sysconfig
import tempfile
import venv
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


def create_mac_python(directory: Path) -> Path:
    """Create a Python with the packages of this one, which imitates macOS even if a test replaces ``PYTHONPATH``."""
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "imitate_macos.py").symlink_to(MACOS / "sitecustomize.py")
    startup = f"import imitate_macos, site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (packages / "imitate_macos.pth").write_text(startup, encoding="utf-8")
    return directory / "bin/python"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="zmesh-") as temporary:
        python = create_mac_python(Path(temporary))
        # Other environments are left alone, because mypy is compiled for Linux, and fails if ``sys.platform`` differs.
        sys.exit(subprocess.call(on_a_mac(["env", "-u", "PYTHONPATH", str(python), *sys.argv[1:]])))
