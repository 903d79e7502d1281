"""With this folder on ``PYTHONPATH``, a process has the same shifted wall clock as the test that started it."""

import os
import time

SHIFT_NS = int(os.environ["TEST_CLOCK_SHIFT_NS"])
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + SHIFT_NS
