"""What ``make test`` and ``make test-all`` run: ``python -m tests.run quick`` or ``rest``, then arguments for pytest.

Tests that compute run first, one on each core. Tests in real time follow when the cores are free: they mostly wait, so
more of them run at once, and nothing else makes them miss their deadlines.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).parents[1]
CHOSEN = {"quick": "not slow and not system", "rest": "slow or system"}
COMPUTING = {"protocol", "security", "simulated", "sqlite", "testing"}  # folders whose tests have the marker `computes`
CORES = min(len(os.sched_getaffinity(0)), 8)  # each worker collects all tests, so more would gain little
NO_TESTS = 5  # pytest's exit code


def only_computes(path):
    """Whether the folder of this test file says that its tests keep no deadline in real time."""
    folders = set(path.relative_to(ROOT).parts) if path.is_relative_to(ROOT) else set()
    return "real" not in folders and not COMPUTING.isdisjoint(folders)


def pytest(title, markers, workers, arguments):
    """Run some tests, in a temporary directory that goes with them. Returns how many passed, failed or were skipped."""
    print(f"\n== {title}", flush=True)
    with tempfile.TemporaryDirectory(prefix="zmesh-") as directory:
        os.chmod(directory, 0o711)  # tests of permissions act as another user
        report = Path(directory, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "-m", markers, f"-n{workers}", "--dist=worksteal"]
        code = subprocess.call([*command, f"--junitxml={report}", *arguments], env=os.environ | {"TMPDIR": directory})
        counts = Counter(map(outcome, ElementTree.parse(report).iter("testcase")) if report.exists() else ())
    if code not in (0, NO_TESTS) and not counts["failed"]:  # pytest itself has failed
        counts["failed"] = 1
    return counts


def outcome(case):
    kinds = {child.tag for child in case}
    return "failed" if kinds & {"failure", "error"} else "skipped" if "skipped" in kinds else "passed"


def main(part, *arguments):
    began = time.monotonic()
    os.chdir(ROOT)
    chosen = CHOSEN[part]
    with tempfile.TemporaryFile("w+") as said:
        check = ["make", "--no-print-directory", "check"] if part == "quick" else ["true"]
        with subprocess.Popen(check, stdout=said, stderr=said) as checking:  # it only computes, too
            counts = pytest("tests that compute", f"({chosen}) and computes", CORES, arguments)
        said.seek(0)
        if checks := said.read():
            print(f"\n== lint and types\n{checks}", end="", flush=True)
    ignored = [f"--ignore={path}" for path in ROOT.glob("tests/**/test_*.py") if only_computes(path)]
    counts += pytest("tests in real time", f"({chosen}) and not computes", 2 * CORES, [*ignored, *arguments])
    if checking.returncode:
        counts["failed"] += 1
        print("FAILED make check: see 'lint and types' above")
    print(f"\n== {time.monotonic() - began:.0f} s")
    print(f"{part}: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return 1 if counts["failed"] or not counts["passed"] else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
