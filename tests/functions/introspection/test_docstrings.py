"""The descriptions of parameters come from the docstring."""

from dataclasses import dataclass
from typing import Annotated

import pydantic
import pytest

from zmesh.functions.introspection.docstrings import parameter_descriptions
from zmesh.functions.signatures import Signature

GOOGLE = """Look up the weather.

Args:
    city (tuple(str)): The place (a town): any
        unit: is ignored.

    days:
        How many.
    empty:

Keyword Args:
    hours: How many.

Returns:
    city: Not a parameter.
"""
NUMPY = """Look up the weather.

Parameters
----------
city : str, optional
    The place (a town): any

    unit: is ignored.
days, hours
    How many.
empty : int

Returns
-------
city : str
    Not a parameter.
"""
SPHINX = """Look up the weather.

:param dict[str, int] city: The place (a town): any
    unit: is ignored.
:type city: str
:param days: How many.
:param empty:
:returns: Not a parameter.
:keyword hours: How many."""


@pytest.mark.parametrize("docstring", [GOOGLE, NUMPY, SPHINX], ids=["google", "numpy", "sphinx"])
def test_each_style_describes_the_parameters(docstring):
    expected = {"city": "The place (a town): any unit: is ignored.", "days": "How many.", "hours": "How many."}
    assert parameter_descriptions(docstring) == expected


def test_prose_describes_no_parameter():
    assert parameter_descriptions("Look it up.\n\ncity: is no entry.\n\nExample:\n    city: Oslo") == {}


def test_the_docstring_overrides_that_of_a_class_but_not_an_annotation():
    @dataclass
    class Place:
        """Of the class."""

    def plan(a: Place, b: Annotated[int, "Annotated."], c: int = pydantic.Field(description="Field."), d: int = 0):
        """Plan a trip.

        :param a: Documented.
        :param b: Documented.
        :param c: Documented.
        :param removed: Documented.
        """

    properties = Signature(plan).describe().arguments["properties"]
    assert [each.get("description") for each in properties.values()] == ["Documented.", "Annotated.", "Field.", None]
