"""Parses numbers, and tables of numbers as spreadsheets and numpy save them.

The delimiter is guessed from the text. The difficulty is the comma: ``1,5`` can be two columns, or one number with a
decimal comma. If a table of several lines does not show which is meant, ``ValueError`` is raised.
"""

from __future__ import annotations

import csv
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

_KEYWORD_VALUES: Final = {"nan": None, "true": True, "false": False}
# A first row with one of these words is data, and must not be skipped as a header.
_MISSING_VALUES: Final = ("na", "n/a", "null", "none", "inf", "infinity")
_DECIMAL_COMMA: Final = re.compile(r"[-+\N{MINUS SIGN}]?\d+,\d+(?:[eE][-+]?\d+)?")
_THOUSANDS: Final = re.compile(r"[-+\N{MINUS SIGN}]?[1-9]\d{0,2},\d{3}")


def parse_number(word: str) -> int | float | None:
    """Return None if the word is not a finite number."""
    word = word.replace("\N{MINUS SIGN}", "-")
    with suppress(ValueError):
        return int(word)
    with suppress(ValueError):
        number = float(word)
        if math.isfinite(number):
            return number
    return None


def parse_table(lines: Sequence[str], *, has_integers: bool) -> list[Any]:
    """Parse lines into a list of rows, or into a flat list if there is only one row or one column.

    A first row of column names is skipped. ``has_integers`` says that the values must be integers, which rules out a
    column of decimal commas.
    """
    # The keys are line numbers, for error messages. Empty lines and comments are left out.
    rows = {number: line for number, line in enumerate(lines, 1) if line.strip(" \t;,") and not line.startswith("# ")}
    header = ""
    if len(rows) > 1 and _is_header(rows[min(rows)]):
        header = rows.pop(min(rows))

    # None means that whitespace separates the columns.
    delimiter = next((sign for sign in "\t;," if any(sign in line for line in rows.values())), None)
    # A single line, such as ``1,5``, is a comma-separated list. So are lines that may hold only integers.
    allows_decimal_commas = len(lines) > 1 and not has_integers
    if delimiter == "," and allows_decimal_commas and _may_be_one_column(rows):
        delimiter = _delimiter_from_header(header, rows)

    cells = {number: _split(line, delimiter) for number, line in rows.items()}
    if header:
        _check_header(header, delimiter, cells)
    is_comma_decimal = _has_decimal_commas([cell for row in cells.values() for cell in row])
    table = [[_parse_cell(cell, number, is_comma_decimal) for cell in row] for number, row in cells.items()]
    if len(table) == 1 or all(len(row) == 1 for row in table):
        return [cell for row in table for cell in row]
    return table


def _delimiter_from_header(header: str, rows: Mapping[int, str]) -> str:
    """Decide by the header whether ``1,5`` is one number or two. Raises ``ValueError`` if there is no header."""
    if not header:
        number, line = next((number, line) for number, line in rows.items() if "," in line)
        raise ValueError(
            f"line {number}, {line!r:.60}, could be one number with a decimal comma, or two columns: write a decimal "
            "point, separate the columns with semicolons, or add a first row of column names"
        )
    # A header with one name shows that there is one column, so choose a delimiter that splits nothing.
    has_one_column = len(_split(header, ",")) == 1
    return ";" if has_one_column else ","


def _split(line: str, delimiter: str | None) -> list[str]:
    if delimiter is None:
        return line.split()
    try:
        return next(csv.reader([line.rstrip(f"{delimiter} ")], delimiter=delimiter, skipinitialspace=True))
    except csv.Error as error:
        raise ValueError(f"cannot read {line!r:.60}: {error}") from None


def _is_header(line: str) -> bool:
    names = [name.strip(' "').lower() for name in re.split("[\t;,]", line.rstrip("\t;, "))]
    return all(name[:1].isalpha() and name not in _KEYWORD_VALUES and name not in _MISSING_VALUES for name in names)


def _check_header(header: str, delimiter: str | None, cells: Mapping[int, Sequence[str]]) -> None:
    number, first_row = next(iter(cells.items()))
    # The name of a single column is not split, because it may contain spaces.
    names = _split(header, delimiter) if len(first_row) > 1 else [header]
    if len(names) != len(first_row):
        raise ValueError(
            f"the header {header!r:.60} does not name the {len(first_row)} columns of line {number}: "
            "correct or remove it"
        )


def _may_be_one_column(rows: Mapping[int, str]) -> bool:
    """Whether each line could be a single number, such as ``1,5`` or ``2``."""
    cells = [line.strip(' "') for line in rows.values()]
    return all(_DECIMAL_COMMA.fullmatch(cell) or isinstance(parse_number(cell), int) for cell in cells)


def _has_decimal_commas(cells: Sequence[str]) -> bool:
    """Whether a comma within a cell can only be a decimal separator. In ``1,234`` alone it may group thousands."""
    words = [cell.strip() for cell in cells]
    is_evident = any(_DECIMAL_COMMA.fullmatch(word) and not _THOUSANDS.fullmatch(word) for word in words)
    return is_evident and not any("." in word for word in words)


def _parse_cell(text: str, line: int, is_comma_decimal: bool) -> Any:
    word = text.strip().strip('"').lower()
    if word in _KEYWORD_VALUES:
        return _KEYWORD_VALUES[word]
    value = parse_number(word.replace(",", ".") if is_comma_decimal else word)
    if value is None:
        raise ValueError(f"expected a number such as 1.5 in line {line}, got {text!r:.60}")
    return value
