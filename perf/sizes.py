"""Short for ``python perf/compare.py --suite sizes``."""

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("compare.py", "--suite", "sizes", *sys.argv[1:])
