"""Short for ``python perf/gateway.py --case /functions``."""

from __future__ import annotations

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("gateway.py", "--case", "/functions", *sys.argv[1:])
