"""The public API explains itself in an editor, which shows one docstring at a time and no comments."""

import ast
import inspect
import re
import textwrap
from pathlib import Path

import griffe
import pytest

import zmesh
from docs.api_extension import INTERNAL

pytestmark = pytest.mark.computes

ROOT = Path(__file__).parents[2]
MAIN_NAMES = "function actor subscriber connect Context AgentNetwork AsyncClient NetworkConfig Topic Agent"


@pytest.fixture(scope="module")
def public():
    """Every object of the API reference and its members."""
    package = griffe.load("zmesh", search_paths=[ROOT], resolve_aliases=True)
    found = set()
    for page in sorted((ROOT / "docs/reference/api").glob("*.md")):
        for path in re.findall(r"^::: zmesh\.(\S+)", page.read_text("utf-8"), re.MULTILINE):
            members = package[path].all_members.values() if package[path].is_class else ()
            for each in (package[path], *members):
                if not each.name.startswith("_"):
                    found.add(each.final_target if each.is_alias else each)
    assert len(found) > 1000
    return found


@pytest.fixture(scope="module")
def docstrings(public):
    return {each: each.docstring.value for each in public if each.docstring}


def examples_in(docstring):
    """Return the indented blocks that follow an empty line."""
    return [textwrap.dedent(block) for block in re.findall(r"\n\n((?:    .*\n*)+)", docstring)]


def test_every_public_member_and_field_has_a_docstring(public):
    assert [each.path for each in public if not each.docstring] == []


def test_no_docstring_only_refers_to_another(docstrings):
    reference = re.compile(r"(As|As in|See|Like|The same as) ``\S+``( does)?\.")
    assert [each.path for each, text in docstrings.items() if reference.fullmatch(text)] == []


def test_documented_arguments_exist(docstrings):
    unknown = []
    for each, text in docstrings.items():
        section = text.partition("\nArgs:\n")[2].partition("\n\n")[0]
        names = re.findall(r"^    \**(\w+):", section, re.MULTILINE)
        unknown += [f"{each.path}({name})" for name in names if name not in each.parameters]
    assert unknown == []


def test_examples_compile_and_use_names_that_exist(docstrings):
    texts = {"zmesh": zmesh.__doc__} | {each.path: text for each, text in docstrings.items() if not each.is_module}
    for path, text in texts.items():
        for example in examples_in(text):
            ast.parse(example, path)
            assert set(re.findall(r"\bzmesh\.(\w+)\b(?![. ])", example)) <= set(zmesh.__all__), path


@pytest.mark.parametrize("name", MAIN_NAMES.split())
def test_a_main_name_has_an_example(name):
    assert examples_in(inspect.getdoc(getattr(zmesh, name)))


def test_the_site_hides_members_that_are_marked_as_internal():
    extensions = griffe.load_extensions(str(ROOT / "docs/api_extension.py"))
    path = ROOT / "zmesh/registry/registry.py"
    module = griffe.visit("zmesh.registry.registry", path, path.read_text("utf-8"), extensions=extensions)
    assert zmesh.Registry.close.__doc__.startswith(INTERNAL)
    assert {"__init__", "table", "close", "nodes"} & set(module["Registry"].members) == {"nodes"}


def test_help_shows_the_plain_defaults_of_settings():
    assert repr(inspect.signature(zmesh.NetworkConfig).parameters["preset"].default) == "'lan'"
