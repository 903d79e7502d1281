"""Runs a child process whose role is in this package. Importing the script would load zmesh into every rival."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])
    from harness.runner import run_script

    run_script(lambda _argv: sys.exit("this package is started by the scripts in perf/"))
