"""Short for ``python perf/compare.py --suite transports``."""

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("compare.py", "--suite", "transports", *sys.argv[1:])
