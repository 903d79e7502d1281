"""Short for ``python perf/cliffs.py --case requests/100``."""

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("cliffs.py", "--case", "requests/100", *sys.argv[1:])
