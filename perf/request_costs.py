"""Compares the CPU cost of requests with different options and destinations, with 100 requests in flight.

Run: ``python perf/request_costs.py``. It is short for ``python perf/cliffs.py --case requests/100``.
"""

from __future__ import annotations

import cliffs
from harness.runner import ROLE_FLAG, run_script

if __name__ == "__main__":
    run_script(lambda argv: cliffs.main(argv if ROLE_FLAG in argv else ["--case", "requests/100", *argv]))
