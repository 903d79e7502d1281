"""What the options and the destination of a request cost: the table ``requests/100`` of ``cliffs.py``."""

from __future__ import annotations

import cliffs
from harness.runner import ROLE_FLAG, run_script

if __name__ == "__main__":
    run_script(lambda argv: cliffs.main(argv if ROLE_FLAG in argv else ["--case", "requests/100", *argv]))
