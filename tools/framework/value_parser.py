"""Builds the arguments of a function from words as people type them, such as ``text=@notes.txt max_words=10``.

The function's schema decides what a word means, so ``007`` is a number for an ``int`` and stays a string for a ``str``.
A word that does not fit is passed on as a string: the function's node refuses it, as it does for every other caller.
Malformed JSON is refused here, because a function that takes strings would accept it.

These are the forms of a word:

    10                 a positional value, for the next parameter that no word names
    depth=10           a named value
    options.depth=10   a field of a parameter
    tags:=["a"]        a value in JSON, whatever the schema says
    text=@notes.txt    the contents of a file
    @arguments.json    a file with a JSON object of arguments, or else with a positional value

``parse_assignment`` splits one word, ``arguments_of`` assigns the words to parameters, and ``_convert_text`` converts
each value. Every schema is treated as a union, whose *members* are its alternatives. A plain type has one member.

``files`` maps the path of each ``@FILE`` to its contents. ``linked`` resolves the ``$ref`` entries of a schema.
"""

from __future__ import annotations

import ast
import base64
import difflib
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, Final

import msgspec

from zmesh.base.config import nearest
from zmesh.base.text_files import decode_text
from zmesh.errors import InvalidArguments
from zmesh.frontend.schemas import alternatives, linked
from zmesh.serialization.json_syntax import (
    INSPECTED_CHARS,
    LEADING_COMMENTS,
    describe_json_error,
    first_key,
    looks_like_json,
)
from zmesh.tools.framework.json_arguments import parse_json, unknown_fields
from zmesh.tools.framework.number_tables import parse_number, parse_table
from zmesh.tools.framework.options import check_utf_8, duration

Schema = dict[str, Any]

# The groups are the name, the colon of ":=", and the value.
_NAMED_VALUE: Final = re.compile(r"([^\W\d][\w.-]*)(:?)=(.*)", re.DOTALL)
_BOOLEANS: Final = dict.fromkeys(("true", "yes", "y", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "n", "off", "0"), False
)
_NULL_WORDS: Final = ("", "null", "none")
_QUOTING_ADVICE: Final = "in a shell or at the prompt, it needs single quotes around it"
_AS_STRING_ADVICE: Final = "to pass it as text, write it as a JSON string after :="
# A conversion returns this marker if the text does not fit the type. None cannot be used, because it is a valid value.
_NO_MATCH: Final = object()
_PYTHON_TYPES: Final[Mapping[Any, Any]] = {
    "integer": int,
    "number": float,
    "boolean": bool,
    "array": list,
    "object": dict,
}
_TIME_CLASSES: Final[Mapping[str, type[date | time]]] = {"date-time": datetime, "date": date, "time": time}
# Matches the "9:" of "9:30", which ISO 8601 writes as "09:".
_ONE_DIGIT_HOUR: Final = re.compile(r"(?<![^ T])\d:")
# Matches a duration in hours, minutes and seconds, such as "1:30:00".
_CLOCK_DURATION: Final = re.compile(r"(\d+):(\d\d):(\d\d(?:\.\d+)?)")
_LINE_END: Final = re.compile(r"\r\n?|\n")
# Matches text that only begins like a JSON array, such as "[INFO] started".
_BRACKETED_PREFIX: Final = re.compile(r"""\[[^][{"'\r\n]*\]\s*+(?!//|/\*|#)\S""")
# Longer text is not tried as a Python literal, because that parser is slow, and runs on a node's event loop.
LITERAL_CHARS: Final = 100_000


class Assignment(msgspec.Struct, frozen=True):
    """One word: ``NAME=VALUE``, ``NAME:=JSON`` or a value alone. ``@FILE`` stands for a file's contents."""

    # The name is empty for a positional value.
    name: str
    text: str
    is_json: bool = False
    # Whether ``text`` is the path of a file, or "-" for standard input.
    is_file: bool = False


def parse_assignment(word: str) -> Assignment:
    """Parse one word of the command line. Raises ``UsageError``."""
    named = _NAMED_VALUE.fullmatch(word)
    name, colon, text = named.groups() if named else ("", "", word)
    if text.startswith("@@"):
        # A doubled @ stands for a literal one.
        text = text.removeprefix("@")
    elif text.startswith("@") and text != "@":
        return Assignment(name, text.removeprefix("@"), is_json=bool(colon), is_file=True)
    return Assignment(name, check_utf_8(text), is_json=bool(colon))


# -- assigning words to parameters -------------------------------------------------------------------------------------


def arguments_of(
    function: str, schema: Schema, assignments: Sequence[Assignment], files: Mapping[str, bytes]
) -> dict[str, Any]:
    """The arguments, ready for JSON. Positional values fill the unnamed parameters. Raises ``UsageError``."""
    resolved = linked(schema)
    parameters = list(resolved.get("properties", ()))
    words_by_path = _group_by_path(function, parameters, assignments)
    positional = [assignment for assignment in assignments if not assignment.name]
    named_parameters = {path.partition(".")[0] for path in words_by_path}
    unassigned = [name for name in parameters if name not in named_parameters]

    # The positional words are either one file of arguments, or the values of the unassigned parameters.
    from_file = _arguments_from_file(function, resolved, unassigned, positional, files)
    if not from_file:
        words_by_path |= _assign_positional(function, parameters, unassigned, positional)
    from_words = _convert_words(function, resolved, words_by_path, files)
    arguments: dict[str, Any] = _merged(from_file, override=from_words)
    _refuse_misspelt_fields(function, resolved, arguments)
    return arguments


def _group_by_path(
    function: str, parameters: list[str], assignments: Sequence[Assignment]
) -> dict[str, list[Assignment]]:
    """Group the named words by their path, such as ``options.depth``. Each must begin with one of ``parameters``."""
    by_path: dict[str, list[Assignment]] = {}
    for assignment in assignments:
        if not assignment.name:
            continue
        parameter, dot, field_path = assignment.name.partition(".")
        parameter = parameter.replace("-", "_")
        if parameter not in parameters:
            advice = nearest(parameter, parameters) if parameters else "; it takes no arguments"
            raise InvalidArguments.at(
                function, parameter, f"unknown{advice} (write a value that contains = as NAME=TEXT)"
            )
        by_path.setdefault(parameter + dot + field_path, []).append(assignment)
    return by_path


def _assign_positional(
    function: str, parameters: Sequence[str], unassigned: Sequence[str], positional: Sequence[Assignment]
) -> dict[str, list[Assignment]]:
    if len(positional) > len(unassigned):
        surplus = positional[len(unassigned)].text
        raise InvalidArguments(
            f"{function}: too many arguments at {surplus!r:.60}: it takes {', '.join(parameters) or 'none'}; "
            "quote values that contain spaces"
        )
    return {name: [assignment] for name, assignment in zip(unassigned, positional, strict=False)}


def _convert_words(
    function: str, schema: Schema, words_by_path: Mapping[str, Sequence[Assignment]], files: Mapping[str, bytes]
) -> dict[str, Any]:
    """Convert and nest the values: ``options.depth=10`` gives ``{"options": {"depth": 10}}``."""
    arguments: dict[str, Any] = {}
    for path, words in words_by_path.items():
        try:
            value = _parameter_value(_schema_at(schema, path), words, files)
            _set_at_path(arguments, path.split("."), value)
        except ValueError as error:
            raise InvalidArguments.at(function, path, str(error)) from None
    return arguments


def _set_at_path(parent: Any, path: Sequence[str], value: Any) -> None:
    """Store a value in nested dicts: the path ``["a", "b"]`` sets ``parent["a"]["b"]``."""
    *outer, name = path
    for step in outer:
        parent = parent.setdefault(step, {}) if isinstance(parent, dict) else None
    if not isinstance(parent, dict) or name in parent:
        raise ValueError("given twice")
    parent[name] = value


def _merged(base: Any, override: Any) -> Any:
    """Merge two values. Dicts are merged key by key, and in any other case ``override`` wins."""
    if not (isinstance(base, dict) and isinstance(override, dict)):
        return override
    return base | {name: _merged(base.get(name), value) for name, value in override.items()}


def _refuse_misspelt_fields(function: str, schema: Schema, arguments: dict[str, Any]) -> None:
    for path, suggestion in unknown_fields(schema, arguments):
        if suggestion is not None:
            raise InvalidArguments.at(function, path, f"unknown; did you mean {suggestion!r}?")


# -- warnings ----------------------------------------------------------------------------------------------------------


def ignored_fields(schema: Schema, arguments: object) -> list[str]:
    """A warning for each field of a file or a JSON value that the function does not know. It is no error."""
    paths = [path for path, _ in unknown_fields(linked(schema), arguments)]
    return [f"warning: the field {path!r:.200} is not in the schema, and may be ignored" for path in paths]


def json_as_text_warnings(schema: Schema, assignments: Sequence[Assignment], arguments: Mapping[str, Any]) -> list[str]:
    """A warning for each unnamed value that looks like a JSON object of arguments, but is passed as a string."""
    named = {assignment.name.replace("-", "_") for assignment in assignments}
    return [
        f"warning: the JSON is passed as the text of `{name}`; write {name}=... if you mean that. Arguments in JSON "
        "must come from @FILE or @-, and have only parameter names as keys"
        for name, value in arguments.items()
        if name not in named and isinstance(value, str) and _looks_like_arguments(linked(schema), value)
    ]


# -- all arguments in one JSON object ----------------------------------------------------------------------------------


def _arguments_from_file(
    function: str,
    schema: Schema,
    unassigned: Sequence[str],
    positional: Sequence[Assignment],
    files: Mapping[str, bytes],
) -> dict[str, Any]:
    """Return the arguments in a file that is the only positional word, or {} if there are none.

    Such a file could also be the value of one parameter, so its contents decide. For ``f(text: str, depth: int)``:

        {"text": "a", "depth": 1}   arguments, because all keys are parameters
        {"text": "a", "detph": 1}   an error: misspelt arguments
        {"text": "a", "depth":      an error: malformed arguments, even if they are typed instead of in a file
        {"colour": "red"}           the value of ``text``, like any other contents

    If ``text`` were a dict, or a class with these keys as fields, each valid object would be its value.
    """
    parameters = list(schema.get("properties", ()))
    if not positional or not parameters:
        return {}
    # Even if words name all parameters, there may be a file of arguments, which those words override.
    parameter = unassigned[0] if unassigned else parameters[0]
    first = positional[0]
    _refuse_malformed_arguments(function, schema, parameter, first, files)
    if len(positional) == 1 and first.is_file:
        return _read_argument_file(function, schema, parameter, first.text, files)
    return {}


def _read_argument_file(
    function: str, schema: Schema, parameter: str, file: str, files: Mapping[str, bytes]
) -> dict[str, Any]:
    """Read a positional ``@FILE`` as a JSON object of arguments.

    Returns an empty dict if the file should be the value of ``parameter`` instead.
    """
    parameters = list(schema["properties"])
    try:
        fields = parse_json(_decode_file(files[file], file))
    except ValueError, RecursionError, msgspec.DecodeError:
        return {}
    if not isinstance(fields, dict) or _allows_keys_of(schema["properties"][parameter], fields):
        return {}
    unknown = [name for name in fields if name not in parameters]
    if not unknown:
        return fields
    # If some keys are parameters and the others resemble parameters, the file has arguments with a spelling mistake.
    unused = [name for name in parameters if name not in fields]
    if len(unknown) < len(fields) and all(difflib.get_close_matches(name, unused) for name in unknown):
        advice = f"to pass the whole file as `{parameter}`, write {parameter}=@FILE"
        raise InvalidArguments.at(function, unknown[0], f"unknown in {file!r}{nearest(unknown[0], unused)} ({advice})")
    return {}


def _refuse_malformed_arguments(
    function: str, schema: Schema, parameter: str, given: Assignment, files: Mapping[str, bytes]
) -> None:
    """Refuse a JSON object of arguments that has a syntax error. It would become the text of ``parameter``."""
    try:
        text = _decode_file(files[given.text], given.text) if given.is_file else given.text
    except ValueError:
        return
    if not _looks_like_arguments(schema, text):
        return
    try:
        parse_json(text)
    except (msgspec.DecodeError, RecursionError) as error:
        # The text may also be the parameter's own value, written as a Python dict.
        target = schema["properties"][parameter]
        if _allows_keys_of(target, _python_literal(text)):
            return
        source = "standard input" if given.text == "-" else f"{given.text!r:.200}"
        problem = _syntax_problem(error, text)
        advice = _advice_for_text(parameter, target, given)
        raise InvalidArguments(f"{function}: cannot read the arguments in {source}: {problem}{advice}") from None


def _looks_like_arguments(schema: Schema, text: str) -> bool:
    """Whether a text seems to be a JSON object of the function's arguments, even if it is malformed.

    That is assumed if its first key resembles a parameter's name, or if another key is exactly such a name.
    """
    key = first_key(text)
    names = schema["properties"]
    if key and any(f'"{name}":' in text[:INSPECTED_CHARS] for name in names):
        return True
    return bool(difflib.get_close_matches(key.lower(), [name.lower() for name in names]))


def _advice_for_text(parameter: str, schema: Schema, given: Assignment) -> str:
    """Say how to pass malformed JSON on purpose, as the text of a parameter with this schema."""
    takes_object = any(member.get("type") in (None, "object") for member in alternatives(schema))
    if takes_object:
        # Naming the parameter would not help, because its value is parsed as JSON too.
        return f" ({_AS_STRING_ADVICE})" if _allows_free_text(schema) else ""
    value = f"@{given.text}" if given.is_file else "TEXT"
    return f" (to pass it as the text of `{parameter}`, write {parameter}={value})"


# -- converting one value ----------------------------------------------------------------------------------------------


def _parameter_value(schema: Schema, given: Sequence[Assignment], files: Mapping[str, bytes]) -> Any:
    """The value of one parameter. A name that is given several times makes a list."""
    if len(given) == 1:
        return _assignment_value(schema, given[0], files)
    for array in alternatives(schema):
        if _allows_type(array, "array") and "enum" not in array:
            return [
                _assignment_value(_item_schema(array, index), assignment, files)
                for index, assignment in enumerate(given)
            ]
    raise ValueError("given twice")


def _assignment_value(schema: Schema, given: Assignment, files: Mapping[str, bytes]) -> Any:
    """Convert one word, or the file that it names. Bytes become base64, as JSON requires."""
    data = files[given.text] if given.is_file else given.text.encode()
    if not given.is_json and any(is_bytes(member) for member in alternatives(schema)):
        return base64.b64encode(data).decode()
    text = _decode_file(data, given.text) if given.is_file else given.text
    if not given.is_json:
        return _convert_text(schema, text)
    try:
        return parse_json(text)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"the value after := must be JSON: {_syntax_problem(error, text)}") from None


def _decode_file(data: bytes, file: str) -> str:
    try:
        return decode_text(data)
    except UnicodeDecodeError as error:
        raise ValueError(f"byte {error.start + 1} of {file!r} is not UTF-8: save the file as UTF-8") from None


def _convert_text(schema: Schema, text: str) -> Any:
    """Convert a word by the first member of the schema's union that it fits. Otherwise it stays a string.

    If the union allows any string, the other members match only exact JSON:

        type         word    value
        bool         yes     True
        bool | str   yes     "yes"
        bool | str   true    True
        int          many    "many", which the function's node refuses
    """
    members = alternatives(schema)
    allows_string = _allows_free_text(schema)
    for member in members:
        if _enum_values(member):
            value = _parse_choice(member, text)
        elif allows_string:
            value = _parse_exact_json(member, text)
        else:
            value = _parse_leniently(member, text)
        if value is not _NO_MATCH:
            return value
    return _normalized_time(members, text)


def _parse_choice(schema: Schema, text: str) -> Any:
    """Match a word with one of an enumeration's values, ignoring case if that leaves only one match."""
    choices = _enum_values(schema)
    if text in choices:
        return text
    word = text.strip().casefold()
    alike = [choice for choice in choices if word == str(choice).casefold() or (choice is None and word in _NULL_WORDS)]
    return alike[0] if len(alike) == 1 else _NO_MATCH


def _parse_exact_json(schema: Schema, text: str) -> Any:
    """Convert a word for a union with ``str``, but only if it is exactly how JSON writes the value: 7, but not 007."""
    kind = schema.get("type")
    if kind in ("string", "null"):
        return _NO_MATCH
    try:
        value = msgspec.json.decode(text, type=_PYTHON_TYPES.get(kind, Any))
        if isinstance(value, list | dict):
            # Parse it again, so that its numbers keep their digits.
            return parse_json(text)
    except msgspec.ValidationError, RecursionError:
        # The text is JSON of another type, or is nested too deeply.
        return _NO_MATCH
    except msgspec.DecodeError as error:
        # The text is no JSON. That is an error only if it was evidently meant as a list or an object.
        if kind in (None, "array", "object") and looks_like_json(text):
            raise ValueError(f"{_syntax_problem(error, text)} ({_AS_STRING_ADVICE})") from None
        return _NO_MATCH

    if isinstance(value, str):
        # A word in double quotes keeps them.
        return _NO_MATCH
    as_json = msgspec.json.encode(value).decode()
    as_whole_number = str(value).removesuffix(".0")  # "7" may stand for the float 7.0.
    return value if text.strip() in (as_json, as_whole_number) else _NO_MATCH


def _parse_leniently(schema: Schema, text: str) -> Any:
    """Convert a word to the schema's type, and accept informal spellings such as ``yes`` or ``1,2,3``."""
    kind = schema.get("type")
    word = text.strip()
    if kind == "null":
        return None if word.lower() in _NULL_WORDS else _NO_MATCH
    if kind == "boolean":
        return _BOOLEANS.get(word.lower(), _NO_MATCH)
    if kind in ("integer", "number"):
        number = parse_number(word)
        return _NO_MATCH if number is None else number
    if _is_meant_as_json(schema, word):
        return _parse_json_or_python(text)
    if kind == "array" and word.lower() not in ("null", "none"):
        return _parse_list(schema, word)
    return _NO_MATCH


def _normalized_time(members: Sequence[Schema], text: str) -> str:
    """Rewrite a time such as ``2030-12-31 9:30`` or ``1h30m`` in ISO 8601. Other text is returned as it is."""
    string_members = [member for member in members if _allows_type(member, "string")]
    if len(string_members) != 1:
        return text
    time_format = str(string_members[0].get("format")).removeprefix("iso-")
    word = text.strip()
    with suppress(ValueError, OverflowError):
        # Digits alone are left as they are, because they may be seconds since 1970.
        if time_format in _TIME_CLASSES and not word.isdigit():
            padded = _ONE_DIGIT_HOUR.sub(r"0\g<0>", word)
            return _TIME_CLASSES[time_format].fromisoformat(padded).isoformat()
        if time_format == "duration":
            if clock := _CLOCK_DURATION.fullmatch(word):
                word = clock.expand(r"\1h\2m\3s")
            return str(msgspec.to_builtins(duration(word)))
    return text


# -- lists and objects -------------------------------------------------------------------------------------------------


def _is_meant_as_json(schema: Schema, word: str) -> bool:
    """Whether the word is meant as JSON, even if it is invalid, and not as lines of text."""
    body = LEADING_COMMENTS.sub("", word, count=1)
    if schema.get("type") != "array":
        return body.startswith("{")
    return body.startswith("[") and not (_has_text_items(schema) and _BRACKETED_PREFIX.match(body))


def _parse_json_or_python(text: str) -> Any:
    """Parse a list or an object, written as JSON or as a Python literal."""
    # JSON allows only a few kinds of whitespace, so turn leading whitespace into plain spaces. The line breaks stay,
    # so that an error names the right line.
    text = re.sub(r"\A\s+", lambda space: re.sub(r"[^\r\n]", " ", space[0]), text.rstrip())
    try:
        return parse_json(text)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    except msgspec.DecodeError as error:
        value = _python_literal(text)
        if value is _NO_MATCH:
            raise ValueError(_syntax_problem(error, text)) from None
        return value


def _python_literal(text: str) -> Any:
    """Parse a Python literal into the types of JSON. Returns ``_NO_MATCH`` if the text is none."""
    with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        if len(text) <= LITERAL_CHARS:
            return msgspec.json.decode(msgspec.json.encode(ast.literal_eval(text.strip())))
    return _NO_MATCH


def _syntax_problem(error: Exception, text: str) -> str:
    problem = describe_json_error(error, text)
    has_lost_its_quotes = not re.search("[\"'\n]", text)
    return f"{problem}; {_QUOTING_ADVICE}" if has_lost_its_quotes else problem


def _parse_list(schema: Schema, word: str) -> list[Any]:
    """Parse a list with one item per line, or with items between commas. A sentence with a comma is one item."""
    lines = _LINE_END.split(word)
    if schema.get("format") == "ndarray":
        return parse_table(lines, has_integers=_has_integers(schema))
    parts = [line for line in lines if line.strip()]
    if len(parts) == 1 and not word.startswith("{") and not _is_sentence(schema, word):
        parts = word.split(",")
    return [_convert_text(_item_schema(schema, index), part) for index, part in enumerate(parts)]


def _is_sentence(array: Schema, word: str) -> bool:
    return _has_text_items(array) and " " in word


# -- reading schemas ---------------------------------------------------------------------------------------------------


def _schema_at(schema: Schema, path: str) -> Schema:
    """The schema of the field at a dotted path. Raises ``ValueError`` if a class has no such field."""
    field = schema
    for name in path.split("."):
        field = _field_schema(field, name)
    return field


def _field_schema(schema: Schema, name: str) -> Schema:
    """The schema of one field. An object with "properties" is a class, and any other is a dict."""
    objects = [member for member in alternatives(schema) if member.get("type") == "object"]
    if not objects:
        return {}
    declared = [member["properties"][name] for member in objects if name in member.get("properties", ())]
    if declared:
        return {"anyOf": declared}
    if all("properties" in member for member in objects):
        # The function would ignore the field, and the user would believe that it had an effect.
        raise ValueError(f"unknown{nearest(name, [known for member in objects for known in member['properties']])}")
    return _subschema(objects[0], "additionalProperties")


def _subschema(schema: Schema, key: str) -> Schema:
    part = schema.get(key)
    return part if isinstance(part, dict) else {}


def _item_schema(array: Schema, index: int) -> Schema:
    fixed = array.get("prefixItems", ())
    return fixed[index] if index < len(fixed) else _subschema(array, "items")


def _enum_values(schema: Schema) -> Sequence[Any]:
    """Return the values of an enumeration or a constant. Other schemas have none."""
    return [schema["const"]] if "const" in schema else schema.get("enum", ())


def _allows_type(member: Schema, json_type: str) -> bool:
    """Whether a member allows this JSON type. A member without a type allows all of them."""
    return "type" not in member or member["type"] == json_type


def _allows_free_text(schema: Schema) -> bool:
    return any(_allows_type(member, "string") and not _enum_values(member) for member in alternatives(schema))


def is_bytes(schema: Schema) -> bool:
    return schema.get("contentEncoding") == "base64"


def _allows_keys_of(schema: Schema, value: object) -> bool:
    """Whether a value is an object whose keys the schema allows. A dict allows all keys, and a class its fields."""
    if not isinstance(value, dict):
        return False
    objects = [member for member in alternatives(schema) if member.get("type") == "object"]
    return any("properties" not in member or value.keys() <= member["properties"].keys() for member in objects)


def _has_text_items(array: Schema) -> bool:
    return any(
        member.get("type") == "string" and not _enum_values(member) for member in alternatives(_item_schema(array, 0))
    )


def _has_integers(array: Schema) -> bool:
    return str(array.get("dtype", "")).startswith(("int", "uint"))
