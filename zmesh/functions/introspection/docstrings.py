"""Finds the descriptions of parameters in a docstring of the Google, NumPy or Sphinx style."""

import re
from typing import Final

_HEADING: Final = r"(?:Keyword |Other )?(?:Args|Arguments|Parameters|Params)"
# A Google section is "Args:", followed by lines that are empty or indented further.
_GOOGLE_SECTION: Final = rf"^(?P<indent> *){_HEADING}:\n(?P<entries>(?:(?P=indent) .*\n|\n)*)"
# A NumPy section begins with an underlined heading, and ends before the next underlined line.
_NUMPY_SECTION: Final = rf"^{_HEADING}\n-+\n(?P<entries>(?:.*\n(?!-+\n))*)"
# Sphinx has no sections, so its entries can be anywhere.
_WHOLE_DOCSTRING: Final = r"(?s)(?P<entries>.+)"
# Each style has two patterns. The first finds the sections that list parameters. The second matches the start of one
# entry, such as "width (int):" (Google), "width : int" (NumPy) or ":param width:" (Sphinx).
_STYLES: Final = (
    (_GOOGLE_SECTION, r"(?P<names>\w+) ?(?:\(.*?\))? ?:"),
    (_NUMPY_SECTION, r"(?P<names>\w+(?:, ?\w+)*)(?: ?:.*)?$"),
    (_WHOLE_DOCSTRING, r":(?:param|parameter|arg|argument|keyword) (?:[^:\n]* )?(?P<names>\w+):"),
)
# The text of an entry continues on the lines that are indented further than its first line. The group ``indent`` is
# defined in ``parameter_descriptions``, which assembles the whole pattern of an entry.
_TEXT: Final = r"(?P<text>.*(?:\n+(?P=indent) .*)*)"


def parameter_descriptions(docstring: str) -> dict[str, str]:
    """The description of each documented parameter, in one line. ``docstring`` comes from ``inspect.getdoc``."""
    docstring = "".join(f"{line.rstrip()}\n" for line in docstring.splitlines())
    found: dict[str, str] = {}
    for section_pattern, entry_pattern in _STYLES:
        for section in re.finditer(section_pattern, docstring, re.MULTILINE):
            for entry in re.finditer(f"^(?P<indent> *){entry_pattern}{_TEXT}", section["entries"], re.MULTILINE):
                if text := " ".join(entry["text"].split()):
                    found |= dict.fromkeys(re.findall(r"\w+", entry["names"]), text)
    return found
