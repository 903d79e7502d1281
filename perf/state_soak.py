"""Short for ``python -m tests.crashes state``."""

import sys

from harness.runner import forward

if __name__ == "__main__":
    forward("../tests/crashes/__main__.py", "state", *sys.argv[1:])
