"""Headings in tracebacks, and tracebacks that lack them."""

from functools import cache, partial

import pytest

from zmesh.base.process.tracebacks import OMISSION
from zmesh.functions.jobs.diagnostics.visibility import WITHHELD, register_source, with_headings, without_hidden

START = "Traceback (most recent call last):\n"


def frame(name, line=1):
    return f'  File "{__file__}", line {line}, in {name}\n    source()\n'


def as_customer(text):
    return without_hidden(text, lambda name: name.startswith("shop."), {"payroll"})


@pytest.mark.parametrize("text", ["", f"a long{OMISSION}message", START + frame("helper")])
def test_text_without_a_hidden_function_is_unchanged(text):
    assert as_customer(with_headings(text, "shop.order")) == text


@pytest.mark.parametrize(
    "rest",
    [START + frame("helper") + frame("payroll"), START + OMISSION + frame("helper"), f"{OMISSION}ce()\n{frame('f')}"],
)
def test_a_traceback_whose_heading_may_be_missing_is_withheld(rest):
    assert as_customer(f"failed\n{rest}") == f"failed\n{WITHHELD}"


@pytest.mark.parametrize("job_id", ["one", "x' of shop.x", "x' of shop.x failed on desk, in attempt 1:"])
def test_the_id_of_a_child_is_not_taken_for_its_function(job_id):
    own = START + frame("order")
    child = f"Job {job_id!r} of costs failed on desk/2, in attempt 1:\n{START}{frame('helper')}"
    assert as_customer(own + child) == own + WITHHELD


def test_a_frame_is_attributed_by_its_line_or_else_by_its_name():
    class Costs:
        def __call__(self):
            return 1

    class Stock:
        def __call__(self):
            return 2

    register_source(partial(cache(Costs())), "costs")
    register_source(Stock(), "stock")
    register_source(Stock(), "shop.stock")
    register_source(len, "length")

    def is_shown(name, line):
        return "source()" in as_customer(with_headings(START + frame(name, line), "shop.order"))

    first = Costs.__call__.__code__.co_firstlineno
    assert [is_shown("<lambda>", first + offset) for offset in range(-1, 3)] == [True, False, False, True]
    assert is_shown("__call__", Stock.__call__.__code__.co_firstlineno), "one permitted alias is enough"
    assert not is_shown("__call__", 1), "a deploy has moved the lines"
