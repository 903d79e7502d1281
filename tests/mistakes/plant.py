"""Plants the mistakes of the files beside this one, one at a time, and sees that one of its tests fails.

    python -m tests.mistakes.plant [WORD ...]      only those whose file or name holds one of the words

A mistake is a table: its name, the ``file``, the text that is ``right`` there, the ``wrong`` one, and the ``tests`` to
run (files or single tests, below tests/). In place of tests it may name a ``subject`` of the simulator and a ``seed``,
which must hold without the mistake and fail with it. All happens in a copy of the checkout.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
COPIED = ("zmesh", "patterns", "tools", "tests", "perf", "examples", "docs", "deploy")
NO_TESTS = 5  # pytest's exit code


def mistakes():
    return {
        f"{path.stem}: {name}": mistake
        for path in sorted(Path(__file__).parent.glob("*.toml"))
        for name, mistake in tomllib.loads(path.read_text(encoding="utf-8")).items()
    }


def verdict(copy, mistake):
    path = copy / mistake["file"]
    source = path.read_text(encoding="utf-8")
    if (count := source.count(mistake["right"])) != 1:
        return f"OUTDATED: its text stands {count} times in {mistake['file']}"
    try:
        compile(planted := source.replace(mistake["right"], mistake["wrong"]), path, "exec")
    except SyntaxError as error:
        return f"OUTDATED: with it, line {error.lineno} of {mistake['file']} is no Python"
    if "seed" in mistake:
        return verdict_of_seed(copy, mistake, path, planted)
    tests = [f"tests/{test}" for test in mistake["tests"]]
    for markers in ("not slow and not system", "slow and not system"):
        command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-m", markers, *tests]
        done = run_with(copy, command, path, planted)
        said = (done.stdout + done.stderr).decode(errors="replace")
        if done.returncode == 1 and (failed := re.search(r"^(?:FAILED|ERROR) tests/(\S+::\S+)", said, re.MULTILINE)):
            return f"caught by {failed[1]}"
        if done.returncode not in (0, NO_TESTS):
            return f"NO VERDICT: {said[-500:]}"
    return "MISSED"


def verdict_of_seed(copy, mistake, path, planted):
    command = [sys.executable, "-m", "zmesh.testing", "run", mistake["subject"], "--seed", str(mistake["seed"])]
    if (done := run(copy, command)).returncode:
        return f"NO VERDICT: the seed fails without the mistake: {done.stdout.decode()[:300]}"
    done = run_with(copy, command, path, planted)
    if done.returncode == 1 and done.stdout:
        return f"caught by seed {mistake['seed']} of {done.stdout.decode().splitlines()[0]}"
    return "MISSED" if done.returncode == 0 else f"NO VERDICT: {done.stderr.decode()[-500:]}"


def run(copy, command):
    return subprocess.run(command, cwd=copy, env=os.environ | {"PYTHONPATH": str(copy)}, capture_output=True)


def run_with(copy, command, path, planted):
    source = path.read_text(encoding="utf-8")
    write(path, planted)
    try:
        return run(copy, command)
    finally:
        write(path, source)


def write(path, text):
    """Python would take its compiled file for current if size and second are the same."""
    path.write_text(text, encoding="utf-8")
    for compiled in path.parent.glob(f"__pycache__/{path.stem}.*"):
        compiled.unlink()


def copy_checkout(copy):
    for path in [ROOT / "pyproject.toml", ROOT / "setup.cfg", *ROOT.glob("*.md")]:
        shutil.copy(path, copy)
    for name in COPIED:
        shutil.copytree(ROOT / name, copy / name, symlinks=True)


def main(words):
    chosen = {name: each for name, each in mistakes().items() if not words or any(word in name for word in words)}
    caught = 0
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory)
        copy_checkout(copy)
        for name, mistake in chosen.items():
            found = verdict(copy, mistake)
            caught += found.startswith("caught")
            print(f"{name}: {found}", flush=True)
    print(f"{caught} of {len(chosen)} mistakes were caught")
    return 0 if chosen and caught == len(chosen) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
