"""Crash tests, which kill, suspend and partition real nodes for minutes. ``python -m tests.crashes`` runs them.

They start their nodes with the launcher of the benchmarks, which is imported as ``harness``.
"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "perf"))
