"""Only ``zmesh/base/system/posix.py`` names what only Linux has."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PLACE = ROOT / "zmesh/base/system/posix.py"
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
        if path.resolve() != PLACE.resolve()
        for line in path.read_text(encoding="utf-8").splitlines()
        if any(word in line for word in words) and LINUX.search(line)
    ]
    assert found == [], "move these to zmesh/base/system/posix.py, with a portable way beside each"
