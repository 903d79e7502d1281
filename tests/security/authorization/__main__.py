"""Runs seeds of the checker of authorization. The exit code is 1 if an invariant was violated."""

from __future__ import annotations

import argparse
import io
import logging
import sys
from contextlib import nullcontext, redirect_stdout

from tests.security.authorization.plan import draw_plan
from tests.security.authorization.trial import run_trial

COMMAND = "python -m tests.security.authorization"


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--seeds", type=int, default=1, help="run this many seeds; a single one shows its steps")
    options = parser.parse_args(argv)
    if options.seeds < 1:
        parser.error("--seeds must be at least 1")

    failed = 0
    for seed in range(options.seed, options.seed + options.seeds):
        with redirect_stdout(io.StringIO()) if options.seeds > 1 else nullcontext():
            violations = run_trial(draw_plan(seed))
        for rule in dict.fromkeys(each.rule for each in violations):
            cases = [each for each in violations if each.rule == rule]
            print(f"seed {seed}, {len(cases)} times: {cases[0]}")
        if violations:
            failed += 1
            print(f"repeat it with: {COMMAND} --seed {seed}", flush=True)
    print(f"{failed} of {options.seeds} seeds failed")
    return 1 if failed else 0


if __name__ == "__main__":
    # Refusals and crashes cause many warnings, which would hide the violations.
    logging.getLogger("zmesh").setLevel(logging.CRITICAL)
    sys.exit(main(sys.argv[1:]))
