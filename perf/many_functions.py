"""Short for ``python perf/gateway.py --case /functions``."""

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("gateway.py", "--case", "/functions", *sys.argv[1:])
