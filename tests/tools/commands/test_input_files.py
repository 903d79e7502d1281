"""Files for ``zmesh call``, as people save them."""

import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

from tests.tools.commands.test_functions import typed
from zmesh.errors import InvalidArguments
from zmesh.functions.signatures import Signature
from zmesh.tools.framework.json_arguments import arguments_json
from zmesh.tools.framework.value_parser import arguments_of, ignored_fields, parse_assignment


def from_file(kind, text):
    return typed(kind, "@file", file=text.encode())


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x,y\n1,2\n3,4\n", [[1, 2], [3, 4]]),
        ('"time, local";"value"\r\n1;2,5\r\n3;-4,25\r\n', [[1, 2.5], [3, -4.25]]),
        ("unit price\n1,5\n2\n1,234\n", [1.5, 2, 1.234]),
        ('"1,5","2"\n"3","4,5"', [[1.5, 2], [3, 4.5]]),
        ("x y\n1 2\n3 4", [[1, 2], [3, 4]]),
        ("1, 5\n2, 5", [[1, 5], [2, 5]]),
        ("1,2,3\n4,5,6", [[1, 2, 3], [4, 5, 6]]),
        ("1,5\n", [1, 5]),
    ],
)
def test_a_table_may_have_column_names_and_decimal_commas(text, expected):
    assert from_file(np.ndarray, text).tolist() == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1,5\n2,25\n", "line 1, '1,5', could be one number with a decimal comma, or two columns"),
        ("7\n2,25\n", "line 2, '2,25', could be one number"),
        ("price\n1,234\n2,500", "in line 2, got '1,234'"),
        ("1,5;2.5\n3;4", "in line 1, got '1,5'"),
        ("N/A\n1\n2", "in line 1, got 'N/A'"),
        ("1.5x\n1\n2", "in line 1, got '1.5x'"),
        (",x,y\n0,1,2\n1,3,4", "in line 1, got ''"),
        ("Results\n1;2\n3;4", "the header 'Results' does not name the 2 columns of line 2"),
    ],
)
def test_an_ambiguous_table_is_refused(text, message):
    with pytest.raises(InvalidArguments, match=re.escape(message)):
        from_file(np.ndarray, text)


@pytest.mark.parametrize("first", ["[INFO] started", "[2030-01-01 09:30] a, b", "[section]", "# a comment"])
def test_a_list_of_lines_may_begin_with_a_bracket(first):
    assert from_file(list[str], f"{first}\n[WARN] slow\n") == [first, "[WARN] slow"]


@pytest.mark.parametrize("text", ['// names\n["a"]', '/* a\nb */ ["a"]', '[\n"a", // first\n"b"]', "[] // none"])
def test_a_comment_in_json_is_named(text):
    with pytest.raises(InvalidArguments, match="JSON allows no comments: remove them"):
        from_file(list[str], text)


def test_truncated_json_is_not_taken_for_lines():
    with pytest.raises(InvalidArguments, match="truncated"):
        from_file(list[str], '["a",\n"b"')


@dataclass
class Style:
    font: str = ""
    size: int = 0


def summarize(text: str, max_words: int = 5, style: Style | None = None) -> None: ...


def restyle(style: Style, size: int = 0) -> None: ...


def store(data: dict[str, int]) -> None: ...


def called(function, text, *words):
    schema = Signature(function, "f").describe().arguments
    return arguments_of("f", schema, [*map(parse_assignment, ["@file", *words])], {"file": text.encode("utf-16")})


def test_a_json_object_of_parameter_names_holds_the_arguments():
    saved = '{"text": "a", "max_words": 2, "style": {"font": "serif", "size": 9}}'
    expected = {"text": "a", "max_words": 3, "style": {"font": "serif", "size": 12}}
    assert called(summarize, saved, "max_words=3", "style.size=12") == expected
    assert called(restyle, '{"style": {}, "size": 2}') == {"style": {}, "size": 2}


@pytest.mark.parametrize("text", ["plain", "{}", "[1]", '{"text": "a", "author": "b"}', '{"texts": "a"}'])
def test_any_other_file_is_the_first_argument(text):
    assert called(summarize, text) == {"text": text}


def test_an_object_that_fits_the_first_parameter_is_its_value():
    assert called(restyle, '{"size": 2}') == {"style": {"size": 2}}
    assert called(store, '{"data": 2}') == {"data": {"data": 2}}


def test_a_misspelt_name_in_a_file_of_arguments_is_refused():
    with pytest.raises(InvalidArguments, match=r"`max_word`: unknown in 'file'.*max_words.*write text=@FILE"):
        called(summarize, '{"text": "a", "max_word": 2}')


def test_a_table_for_integers_has_no_decimal_commas():
    assert from_file(NDArray[np.int64], "1,5\n2,5").tolist() == [[1, 5], [2, 5]]


@dataclass
class Task:
    dry_run: bool = False
    price: Decimal = Decimal(0)
    labels: dict[str, Any] | None = None
    subtasks: "tuple[Task, ...]" = ()


class Book(pydantic.BaseModel, populate_by_name=True):
    page_count: int = pydantic.Field(0, alias="pageCount")


def plan(task: Task, book: Book | None = None): ...


def plan_arguments(*words, file=b""):
    schema = Signature(plan).describe().arguments
    arguments = arguments_of("plan", schema, list(map(parse_assignment, words)), {"file": file})
    return Signature(plan).read_arguments(arguments_json(arguments)), ignored_fields(schema, arguments)


@pytest.mark.parametrize(
    ("word", "file", "path", "meant"),
    [
        ("task=@file", b'{"dryrun": true}', "task.dryrun", "dry_run"),
        ("@file", b'{"task": {"subtasks": [{}, {"dryRun": true}]}}', "task.subtasks[1].dryRun", "dry_run"),
        ('book:={"pageCuont": 1}', b"", "book.pageCuont", "pageCount"),
    ],
)
def test_a_misspelt_field_in_json_is_refused(word, file, path, meant):
    with pytest.raises(InvalidArguments, match=re.escape(f"`{path}`: unknown; did you mean {meant!r}?")):
        plan_arguments(word, file=file)


def test_another_unknown_field_causes_one_warning():
    task = b'{"subtasks": [{"owner": 1}, {"owner": 2}], "labels": {"any": {"thing": 1}}, "$zmesh_class": "Task"}'
    arguments, warnings = plan_arguments("task=@file", 'book={"page_count": 3}', file=task)
    assert arguments["book"].page_count == 3
    assert [each.split("'")[1] for each in warnings] == ["task.subtasks[0].owner", "book.page_count"]


@pytest.mark.parametrize("word", ["task=@file", 'task:={"price": 12345678901234567.890}', "@file"])
def test_a_decimal_in_json_keeps_its_digits(word):
    arguments, _ = plan_arguments(word, file=b'{"price": 12345678901234567.890}')
    assert str(arguments["task"].price) == "12345678901234567.890"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{\r\n  "text": "Zoë",\r\n}', "line 2, column 16: remove the trailing comma"),
        ('\n{\r"text": "a"\r"max_words": 5}', "line 4, column 1: expected ',' or '}'"),
        ('// note\n{"text": "a"}', "line 1, column 1: JSON allows no comments"),
        ('{ /* note */ "text": "a"}', "line 1, column 3: JSON allows no comments"),
        ('{"text": "a"} # note', "line 1, column 15: JSON allows no comments"),
        ("{'text': 'a'}", "line 1, column 2: strings need straight double quotes"),
        ("{“text”: “a”}", "line 1, column 2: strings need straight double quotes"),
        ("""'{"text": "a"}'""", "line 1, column 1: remove the single quotes around the object"),
        (r"{\"text\": \"a\"}", "line 1, column 2: remove the backslashes"),
        ("{text:a,max_words:5}", "line 1, column 2: object keys must be strings; in a shell"),
        ('{"Txt": "a\n', "line 1, column 11: "),
        ('{"text": "a\nb"}', "line 1, column 12: "),
        ('{"text": "a"\n', "line 1, column 13: the input is truncated"),
        ('{"text": "C:\\data"}', "line 1, column 13: invalid escape"),
        ('{"max_words": None}', "line 1, column 15: invalid character"),
        ('{"author": 1, "text": "a",}', "line 1, column 26: remove the trailing comma"),
        ('{"text": "a"}}', "line 1, column 14: trailing characters"),
        ('```json\n{"text": "a"}\n```', "line 1, column 1: "),
    ],
)
def test_malformed_arguments_are_refused_with_their_position_unless_they_are_named(text, problem):
    schema = Signature(summarize).describe().arguments
    files = {each: text.encode(each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-32")} | {"-": text.encode()}
    for word in (text, *(f"@{name}" for name in files)):
        with pytest.raises(InvalidArguments, match=re.escape(problem) + ".*write text="):
            arguments_of("f", schema, [parse_assignment(word)], files)
        assert arguments_of("f", schema, [parse_assignment(f"text={word}")], files) == {"text": text}


@pytest.mark.parametrize("kind", [str, Any, str | dict | list])
@pytest.mark.parametrize(
    "text",
    [
        "[INFO] started",
        "[1, 2] are the sources",
        "[[Main page]]",
        "{dry_run} is here",
        "{dry_run:>10}",
        "{dry_run:3} items",
        "{{ dry_run }}",
        "{% if dry_run %}",
        '{"dry_run": 1}\r\n{"dry_run": 2}\r\n',
        "one\0two\0",
    ],
)
def test_text_with_brackets_stays_text(kind, text):
    assert from_file(kind, text) == typed(kind, text) == text


def test_malformed_json_of_another_kind_stays_the_value_of_a_string():
    assert from_file(str | int, '// mine\n{"compilerOptions": {},}') == '// mine\n{"compilerOptions": {},}'


@pytest.mark.parametrize("kind", [Any, str | dict | list, dict | list])
@pytest.mark.parametrize("text", ['\n{"a": true,}', '\n{"dry_run": true,}', "\n[1, 2", '\n[{"a": 1}', '\n["a" 1]'])
def test_malformed_json_is_refused_where_valid_json_would_be_parsed(kind, text):
    with pytest.raises(InvalidArguments, match="line 2, column") as refusal:
        from_file(kind, text)
    assert ("JSON string after :=" in str(refusal.value)) == (kind != dict | list)


def test_a_python_literal_is_only_accepted_as_the_value_of_a_parameter():
    assert called(restyle, "{'size': 2,}") == {"style": {"size": 2}}
    with pytest.raises(InvalidArguments, match="trailing comma"):
        called(restyle, '{"style": {}, "size": 2,}')


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_arguments_in_utf_16_need_no_byte_order_mark(encoding):
    assert typed(str, "@file", file='{"dry_run": "a"}'.encode(encoding)) == "a"
