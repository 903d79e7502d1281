"""What ``make test`` and ``make test-all`` run: ``python -m tests.run quick`` or ``rest``, then arguments for pytest.

``quick`` is ``make check`` and the tests that ``selection.py`` selects. ``rest`` is all other tests.

Tests that compute run first, one on each core. Tests in real time follow when the cores are free: they mostly wait, so
more of them run at once, and nothing else makes them miss their deadlines.

Nodes of one machine use Unix sockets. ``rest`` therefore repeats the tests of whole nodes on each transport between
machines. To do that for any test, set ``TEST_TRANSPORT`` to ``zeromq`` or ``tls``.
"""

import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

from tests import selection

ROOT = Path(__file__).parents[1]
MARKERS = {"quick": "quick", "rest": "not quick"}
COMPUTING = {"protocol", "security", "simulated", "sqlite", "testing"}  # folders whose tests have the marker `computes`
CORES = min(len(os.sched_getaffinity(0)), 8)  # each worker collects all tests, so more would gain little
NO_TESTS = 5  # pytest's exit code
WHOLE_NODES = [
    *(f"tests/messaging/{folder}" for folder in ("real", "rpc/real", "groups/real", "durable/real")),
    *(f"tests/state/real/test_{name}.py" for name in ("state", "state_faults", "strong_values")),
    *(f"tests/security/real/test_{name}.py" for name in ("policy", "sealed")),
    "tests/coordinator/real",
]
IN_NAMESPACES = [f"tests/transport/real/test_{name}.py" for name in ("nat", "slow_links")]  # these have run on ZeroMQ
ON_TRANSPORTS = {"zeromq": WHOLE_NODES, "tls": IN_NAMESPACES + WHOLE_NODES}


def only_computes(path):
    """Whether the folder of this test file says that its tests keep no deadline in real time."""
    folders = set(path.relative_to(ROOT).parts) if path.is_relative_to(ROOT) else set()
    return "real" not in folders and not COMPUTING.isdisjoint(folders)


def pytest(title, markers, workers, arguments, **variables):
    """Run some tests, in a temporary directory that goes with them. Returns the outcome of each case."""
    print(f"\n== {title}", flush=True)
    with tempfile.TemporaryDirectory(prefix="zmesh-") as directory:
        os.chmod(directory, 0o711)  # tests of permissions act as another user
        report = Path(directory, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "-m", markers, f"-n{workers}", "--dist=worksteal"]
        environment = os.environ | variables | {"TMPDIR": directory}
        code = subprocess.call([*command, f"--junitxml={report}", *arguments], env=environment)
        cases = ElementTree.parse(report).iter("testcase") if report.exists() else ()
        outcomes = [(f"{case.get('classname')}::{case.get('name')}", outcome(case)) for case in cases]
    if code not in (0, NO_TESTS) and all(result != "failed" for _, result in outcomes):
        outcomes.append(("pytest itself", "failed"))
    return outcomes


def outcome(case):
    kinds = {child.tag for child in case}
    if kinds & {"failure", "error"}:
        return "failed"
    return "skipped" if "skipped" in kinds else "passed"


def files_of(part):
    """The files for each of the two runs. Collecting a file takes longer than running most of its tests."""
    files = selection.selected_files() if part == "quick" else sorted(map(str, Path("tests").rglob("test_*.py")))
    computing = [file for file in files if only_computes(ROOT / file) or "computes" in Path(file).read_text("utf-8")]
    return computing, [file for file in files if not only_computes(ROOT / file)]


def main(part, *arguments):
    began = time.monotonic()
    os.chdir(ROOT)
    markers = MARKERS[part]
    computing, real_time = files_of(part)
    with tempfile.TemporaryFile("w+") as log:
        check = ["make", "--no-print-directory", "check"] if part == "quick" else ["true"]
        with subprocess.Popen(check, stdout=log, stderr=log) as checking:
            outcomes = pytest("tests that compute", f"{markers} and computes", CORES, [*computing, *arguments])
        log.seek(0)
        if checks := log.read():
            print(f"\n== lint and types\n{checks}", end="", flush=True)
    outcomes += pytest("tests in real time", f"{markers} and not computes", 2 * CORES, [*real_time, *arguments])
    if part == "rest":
        for transport, paths in ON_TRANSPORTS.items():
            outcomes += pytest(f"tests over {transport}", "", 2 * CORES, [*paths, *arguments], TEST_TRANSPORT=transport)

    counts = Counter(result for _, result in outcomes)
    if checking.returncode:
        counts["failed"] += 1
        print("FAILED make check: see 'lint and types' above")
    if part == "quick" and not arguments:
        for name in selection.not_run(selection.selected_names(), {case for case, _ in outcomes}):
            counts["failed"] += 1
            print(f"FAILED {name} is selected, but has not run: it does not exist, or has the marker `system`")
    print(f"\n== {time.monotonic() - began:.0f} s")
    print(f"{part}: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return 1 if counts["failed"] or not counts["passed"] else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
