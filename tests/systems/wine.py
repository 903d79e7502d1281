"""A Windows machine under Wine, and a Linux machine, in two network namespaces with a link between them.

``python -m tests.systems.wine install`` downloads the Windows builds of Python and of zmesh's dependencies into
``build/wine``. ``python -m tests.systems.wine start`` keeps both machines running until Ctrl-C, to try zmesh by hand.

The Windows machine is that of a new user: it has Python and a checkout, and its pip finds the downloaded wheels. All
workarounds for the gaps of Wine 8 are in this file.
"""

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.namespaces import Machine, make_machines

ROOT = Path(__file__).parents[2]
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
WINE = "/usr/lib/wine/wine64"
BUILD = ROOT / "build" / "wine"
PYTHON = BUILD / "python"
WHEELS = BUILD / "wheels"
PREFIX = BUILD / "prefix"
DRIVE_C = PREFIX / "drive_c"
CHECKOUT = DRIVE_C / "zmesh"
LINUX_HOME = BUILD / "linux"
# While the machines run, these scripts start a program on them.
ON_WINDOWS = BUILD / "on-windows"
ON_LINUX = BUILD / "on-linux"


def windows_path(path: Path) -> str:
    if path.is_relative_to(DRIVE_C):
        return f"C:/{path.relative_to(DRIVE_C)}".replace("/", "\\")
    return f"Z:{path}".replace("/", "\\")


# -- installing --------------------------------------------------------------------------------------------------------


def install() -> None:
    shutil.rmtree(BUILD, ignore_errors=True)
    create = ["micromamba", "create", "-qy", "-p", PYTHON, "--platform", "win-64", "-c", "conda-forge"]
    subprocess.run([*create, f"python={PYTHON_VERSION}"], check=True)
    # micromamba puts pip into "lib", as on Linux. That directory would hide "Lib".
    shutil.rmtree(PYTHON / "lib", ignore_errors=True)
    download = [sys.executable, "-m", "pip", "download", "-q", "--no-cache-dir", "--disable-pip-version-check"]
    target = ["--platform", "win_amd64", "--python-version", PYTHON_VERSION, "--only-binary", ":all:"]
    subprocess.run([*download, *target, "--dest", WHEELS, *_requirements()], check=True)

    # Wine's WMI aborts the process in ``platform.system()``. Python can do without it.
    (PYTHON / "DLLs" / "_wmi.pyd").unlink()
    # Wine lacks ``CopyFile2``, which shutil uses only if ``_winapi`` has it.
    with (PYTHON / "Lib" / "shutil.py").open("a", encoding="ascii") as source:
        source.write("\nvars(_winapi).pop('CopyFile2', None)\n")
    _supply_bcryptprimitives()
    _disable_tcp_maxrt()


def _requirements() -> Iterator[str]:
    """Yield what Windows needs. pip evaluates markers for the system that it runs on, even with ``--platform``."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project = settings["project"]
    yield from settings["build-system"]["requires"]
    yield from project["optional-dependencies"]["gateway"]
    yield "colorama"  # uvicorn needs it on Windows, through click.
    for requirement in map(Requirement, project["dependencies"]):
        if requirement.marker is None or requirement.marker.evaluate({"sys_platform": "win32"}):
            yield f"{requirement.name}{requirement.specifier}"


def _supply_bcryptprimitives() -> None:
    """Link the missing library from which cryptography gets random bytes. It forwards to ``RtlGenRandom``."""
    exports = BUILD / "bcryptprimitives.def"
    exports.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n", encoding="ascii")
    library = PYTHON / "bcryptprimitives.dll"
    subprocess.run(["ld", "-m", "i386pep", "--shared", "--entry", "0", "-o", library, exports], check=True)


def _disable_tcp_maxrt() -> None:
    """Wine refuses ``TCP_MAXRT``, upon which libzmq drops the connection. The substitute has no effect on TCP."""
    (path,) = WHEELS.glob("pyzmq-*.whl")
    with zipfile.ZipFile(path) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    files["zmq/__init__.py"] += b"\nTCP_MAXRT = RECOVERY_IVL\n"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, content in files.items():
            wheel.writestr(name, content)


# -- running -----------------------------------------------------------------------------------------------------------


@contextmanager
def two_machines() -> Iterator[Machine]:
    """Start the machines ``pc`` and ``server`` without the files of an earlier run, and yield the first."""
    wine_settings = {
        "WINEPREFIX": str(PREFIX),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",
        "WINEPATH": f"{windows_path(PYTHON)};{windows_path(PYTHON / 'Library' / 'bin')}",
        "HOME": str(BUILD),
        "LC_ALL": "C.UTF-8",
        "PYTHONPATH": "",
        "PYTHONDONTWRITEBYTECODE": "",
        "PIP_NO_INDEX": "1",
        "PIP_COMPILE": "0",
        "PIP_FIND_LINKS": windows_path(WHEELS),
    }
    linux_settings = {
        "HOME": str(LINUX_HOME),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
    }
    with ExitStack() as stack:
        linux, windows = make_machines(stack, 2)
        _write_script(ON_LINUX, _command_on(linux, "server", linux_settings))
        on_pc = _command_on(windows, "pc", wine_settings)
        _write_script(ON_WINDOWS, [*on_pc, WINE])
        if not PREFIX.exists():
            _run_quietly(ON_WINDOWS, "winecfg", "-v", "win10")
            # Without the mount manager, each stat is faster.
            service = r"HKLM\System\CurrentControlSet\Services\MountMgr"
            _run_quietly(ON_WINDOWS, "reg", "add", service, "/v", "Start", "/t", "REG_DWORD", "/d", "4", "/f")
            _run_quietly(*on_pc, "wineserver", "--wait")
        # Wine's server creates all sockets, so it must be inside the namespace too. It refuses to start twice.
        _run_quietly(*on_pc, "wineserver", "--persistent")
        stack.callback(_run_quietly, *on_pc, "wineserver", "--kill")
        # The first program starts Wine's services, which would otherwise keep the pipes of a test open.
        _run_quietly(ON_WINDOWS, "cmd", "/c", "exit")
        _reset_files()
        yield windows


def _command_on(machine: Machine, host_name: str, variables: dict[str, str]) -> list[str]:
    named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host_name]
    return machine.inside([*named, "env", *(f"{name}={value}" for name, value in variables.items())])


def _write_script(path: Path, command: list[str]) -> None:
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n', encoding="utf-8")
    path.chmod(0o755)


def _run_quietly(*command: str | Path) -> None:
    subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def _reset_files() -> None:
    for directory in (CHECKOUT, LINUX_HOME, *DRIVE_C.glob("users/*/.zmesh")):
        shutil.rmtree(directory, ignore_errors=True)
    LINUX_HOME.mkdir()
    check_out_as_on_windows(CHECKOUT)


def check_out_as_on_windows(target: Path) -> None:
    """Copy the working tree as Git for Windows would check it out: links become text files, and lines end in CRLF."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        source = ROOT / name
        if source.is_symlink():
            content = bytes(source.readlink())
        elif source.is_file():
            content = source.read_bytes()
        else:
            continue
        if b"\0" not in content:
            content = content.replace(b"\n", b"\r\n")
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes(content)


def start() -> None:
    with suppress(KeyboardInterrupt), two_machines():
        print("Both machines run until Ctrl-C. In other terminals, open their shells with:")
        print(f"  cd {CHECKOUT} && {ON_WINDOWS} cmd")
        print(f"  cd {LINUX_HOME} && {ON_LINUX} bash", flush=True)
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        signal.pause()


if __name__ == "__main__":
    actions = {"install": install, "start": start}
    parser = argparse.ArgumentParser(prog="python -m tests.systems.wine", description=__doc__)
    parser.add_argument("action", choices=actions)
    actions[parser.parse_args().action]()
