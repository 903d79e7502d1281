"""Short for ``python perf/compare.py --suite sizes``."""

from __future__ import annotations

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("compare.py", "--suite", "sizes", *sys.argv[1:])
