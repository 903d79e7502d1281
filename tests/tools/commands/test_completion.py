"""What shells complete: asked of the shells themselves, where they are installed."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.tools.programs import run_here


def script(shell: str, home: Path) -> str:
    ended = run_here("zmesh", "completion", shell, home=home)
    assert (ended.returncode, ended.stderr) == (0, b"")
    return ended.stdout.decode()


LEVELS = ["debug", "error", "info", "warning"]
LINES = [
    ("zmesh mem", ["members"]),
    ("zmesh state ge", ["get"]),
    ("zmesh --json listen --gr", ["--group"]),
    ("zmesh-node --adv", ["--advertise"]),
    ("zmesh --mesh lab me", ["members"]),
    ("zmesh --mesh state me", ["members"]),
    ("zmesh send echo hello --du", ["--durable"]),
    ("zmesh state get --strong --js", ["--json"]),  # a switch here, and a setting with a value elsewhere
    ("zmesh completion z", ["zsh"]),
    ("zmesh --log-level ", LEVELS),
    ("zmesh-node --log-level ", LEVELS),
    ("zmesh --mesh me", []),
]


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        *LINES,
        ("/opt/bin/zmesh raft ", ["add", "auto", "recover", "remove", "snapshot", "status", "transfer"]),
        ("zmesh --bootstrap tcp : //desk : 7650 me", ["members"]),  # as bash splits words
        ("zmesh --mesh = lab me", ["members"]),
        ("zmesh --log-level =", LEVELS),
    ],
)
def test_bash_completes(line: str, wanted: list[str], tmp_path: Path) -> None:
    *words, last = line.split(" ")
    quoted = " ".join(f"'{word}'" for word in (*words, last))
    ask = f"COMP_WORDS=({quoted}); COMP_CWORD={len(words)}; _zmesh; printf '%s\\n' \"${{COMPREPLY[@]}}\""
    done = subprocess.run(
        ["bash", "-c", f"{script('bash', tmp_path)}\n{ask}"], capture_output=True, text=True, check=True, timeout=60
    )
    assert sorted(done.stdout.split()) == wanted


@pytest.mark.system
@pytest.mark.skipif(shutil.which("fish") is None, reason="fish is not installed")
@pytest.mark.parametrize(("line", "wanted"), LINES)
def test_fish_completes(line: str, wanted: list[str], tmp_path: Path) -> None:
    (tmp_path / "zmesh.fish").write_text(script("fish", tmp_path))
    ask = f"cd {tmp_path}; source zmesh.fish; rm zmesh.fish; complete -C '{line}'"
    variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}  # fish makes folders in its home
    done = subprocess.run(["fish", "-c", ask], env=variables, capture_output=True, text=True, check=True, timeout=60)
    assert (sorted(each.split()[0] for each in done.stdout.splitlines()), done.stderr) == (wanted, "")


@pytest.fixture(scope="module")
def zsh_home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where zsh keeps the list of its own completions, which takes most of its time to make."""
    return tmp_path_factory.mktemp("zsh")


@pytest.mark.system
@pytest.mark.skipif(shutil.which("zsh") is None, reason="zsh is not installed")
@pytest.mark.parametrize(("line", "wanted"), LINES)
def test_zsh_completes(line: str, wanted: list[str], zsh_home: Path) -> None:
    *words, last = line.split(" ")
    quoted = " ".join(f"'{word}'" for word in (*words, last))
    ask = f"COMP_WORDS=({quoted}); COMP_CWORD={len(words)}; compgen -F _zmesh -- '{last}'"  # as bashcompinit does
    program = f"ZDOTDIR={zsh_home}\n{script('zsh', zsh_home)}\n{ask}"
    done = subprocess.run(["zsh", "-fc", program], capture_output=True, text=True, check=False, timeout=60)
    offered = sorted(word for word in done.stdout.split() if word.startswith(last))  # zsh itself filters them later
    assert (offered, done.stderr) == (wanted, "")


def test_zsh_loads_what_bash_completes_by(tmp_path: Path) -> None:
    assert script("zsh", tmp_path).endswith(script("bash", tmp_path))


def test_another_shell_is_refused(tmp_path: Path) -> None:
    ended = run_here("zmesh", "completion", "tcsh", home=tmp_path)
    assert (ended.returncode, b"bash, zsh or fish" in ended.stderr) == (2, True)
