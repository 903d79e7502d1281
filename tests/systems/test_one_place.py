"""Only ``zmesh/base/system`` knows how the operating systems differ, and each implementation of it is complete."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PLACE = ROOT / "zmesh/base/system"
EMULATION = ast.parse((Path(__file__).parent / "macos/sitecustomize.py").read_text(encoding="utf-8"))
TABLES = {each.targets[0].id: each.value for each in EMULATION.body if isinstance(each, ast.Assign)}
# macOS has these, with another meaning or only in part.
DIFFERENT = {
    "os": "fsync",
    "select": "poll",
    "socket": "SOCK_SEQPACKET MSG_NOSIGNAL",
    "fcntl": "ioctl",
    "time": "CLOCK_",
}
NAMES = [
    *((module.id, names.value) for module, names in zip(TABLES["MISSING"].keys, TABLES["MISSING"].values, strict=True)),
    *DIFFERENT.items(),
]
IN_C = "|".join(ast.literal_eval(TABLES["MISSING_IN_C"]))
LINUX = re.compile(
    "|".join(
        [
            *(rf"\b{module}(\.|, \"| import (\(\s*)?(\w+,\s*)*)({'|'.join(names.split())})" for module, names in NAMES),
            rf"\.({IN_C})\b",
            r"\"/(proc|sys|dev/shm|dev/fd)\b",
            r"\.(bind|connect)\(\w*\"\\0",  # an abstract name
        ]
    )
)


@pytest.mark.parametrize(
    "line",
    [
        "select.epoll()",
        "from os import path, eventfd",
        'getattr(socket, "TCP_KEEPIDLE")',
        "library.prctl(1)",
        'open(f"/proc/{pid}")',
        'lock.bind(f"\\0name")',
        "os.fsync(descriptor)",
    ],
)
def test_the_search_finds(line: str) -> None:
    assert LINUX.search(line)


def test_no_other_module_names_them() -> None:
    words = ("os", "select", "socket", "fcntl", "resource", "signal", "time", "ctypes", '"/', "\\0")
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for folder in ("zmesh", "patterns", "tools", "examples")
        for path in (ROOT / folder).rglob("*.py")
        if not path.is_relative_to(PLACE)
        for line in path.read_text(encoding="utf-8").splitlines()
        if any(word in line for word in words) and LINUX.search(line)
    ]
    assert found == [], "move these to zmesh/base/system/posix.py, with a portable way beside each"


PLATFORM_CHECK = re.compile(
    r"sys\.platform|from sys import .*platform|\bos\.name\b|platform\.system\(|"
    r"\b(has|get)attr\((os|signal|socket|select|time), |zmesh\.base\.system(\.| import .*\b)(posix|windows)\b"
)
# These either fail on Windows, or silently lose binary mode, privacy or durability there.
POSIX_ONLY = re.compile(
    r"^\s*(import|from) (fcntl|grp|pwd|resource|termios|tty|msvcrt|winreg)\b|"
    r"\bos\.(register_at_fork|geteuid|getuid|fchmod|statvfs|O_CLOEXEC|rename|replace)\b|\bos\.open\((?!os\.devnull)|"
    r"\bsignal\.SIG(HUP|KILL)\b|\bsocket\.AF_UNIX\b"
)
# These modules run before ``zmesh-node`` restarts itself, or with every import of zmesh. They must load no sockets.
EARLY_MODULES = {"zmesh/base/lazy.py": 1, "zmesh/base/model.py": 1, "tools/hash_seed.py": 3}
# On Windows, the POSIX code of these modules is never reached.
POSIX_FEATURES = {
    "patterns/machine/listeners.py",
    "tools/start.py",
    "tools/store_process.py",
    "tools/subprocesses.py",
    "tools/systemd.py",
    "zmesh/base/process/forks.py",
    "zmesh/functions/jobs/workers/subprocesses.py",
    "zmesh/transport/unix_sockets.py",
}


def other_sources() -> dict[str, str]:
    return {
        path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
        for folder in ("zmesh", "patterns", "tools")
        for path in (ROOT / folder).rglob("*.py")
        if not path.is_relative_to(PLACE)
    }


def count_matching_lines(pattern: re.Pattern[str]) -> dict[str, int]:
    counts = {name: len(list(filter(pattern.search, source.splitlines()))) for name, source in other_sources().items()}
    return {name: count for name, count in counts.items() if count}


def test_no_other_package_checks_the_platform() -> None:
    # The monitor of workers, which Windows refuses, imports the path of /proc.
    # Secret options are removed before any socket is loaded, by a restart that Windows does not have.
    others = {"tools/workers/monitor.py": 1, "tools/secret_options.py": 1}
    assert count_matching_lines(PLATFORM_CHECK) == EARLY_MODULES | others


def test_no_portable_module_calls_posix_directly() -> None:
    found = {name for name in count_matching_lines(POSIX_ONLY) if not name.startswith("tools/workers/")}
    assert found == POSIX_FEATURES | EARLY_MODULES.keys()


def test_advice_about_ulimit_and_chmod_depends_on_the_system() -> None:
    lines = [line for source in other_sources().values() for line in source.splitlines()]
    assert [line for line in lines if ("ulimit" in line or "`chmod" in line) and "file_limit_advice(" not in line] == []


def definitions(*modules: str) -> dict[str, str]:
    """Map the names that these modules define to their signatures, or to "" if they are no functions."""
    found = {}
    for module in modules:
        for node in ast.parse((PLACE / f"{module}.py").read_text(encoding="utf-8")).body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                found[node.name] = type(node).__name__ + ast.unparse(node.args).replace("asyncio.", "")
            elif isinstance(node, ast.ClassDef):
                found[node.name] = ""
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                found[re.match(r"\w+", ast.unparse(node))[0]] = ""
    return found


def test_both_implementations_have_every_name_that_is_used() -> None:
    imports = re.findall(r"from zmesh\.base\.system import (\([^)]+|[\w, ]+)", "".join(other_sources().values()))
    used = set(re.findall(r"\w+", " ".join(imports)))
    windows_modules = re.findall(r"windows\.(\w+) import \*", (PLACE / "__init__.py").read_text(encoding="utf-8"))
    windows = definitions("common", *(f"windows/{name}" for name in windows_modules))
    posix = definitions("common", "posix", "posix_terminal")
    assert used - posix.keys() == used - windows.keys() == set()
    assert [name for name in used if windows[name] and windows[name] != posix[name]] == []


def test_linux_imports_nothing_for_windows() -> None:
    program = "import sys, zmesh.base.system; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {"zmesh.base.system.windows", "ctypes", "hmac", "asyncio", "termios"}.isdisjoint(loaded)
