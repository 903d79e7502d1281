"""A signature decides what a call may carry, and its schema says the same as its decoder."""

import dataclasses
import datetime
import enum
import functools
import inspect
import json
import random
import socket
import typing
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Annotated, Any, Literal

import jsonschema
import msgspec
import pydantic
import pytest

import zmesh
from zmesh.functions.signatures import ContextParameter, Signature

pytestmark = pytest.mark.computes

KEPT = []


def summarize(text: Annotated[str, "what to shorten"], max_words: int = 50, *, seen: list[str] = KEPT) -> str:
    """Shorten a text."""


def test_only_passed_arguments_are_sent_and_the_server_adds_its_defaults():
    signature = Signature(summarize)
    payload = signature.pack_arguments(("a",), {})
    assert zmesh.unpack(payload) == {"text": "a"}
    arguments = signature.read_arguments(payload)
    assert arguments == {"text": "a", "max_words": 50, "seen": []}
    assert arguments["seen"] is KEPT


def test_description_has_the_docstring_and_the_schemas():
    assert Signature(summarize).describe() == zmesh.FunctionInfo(
        name="summarize",
        description="Shorten a text.",
        arguments={
            "type": "object",
            "properties": {
                "text": {"type": "string", "description": "what to shorten"},
                "max_words": {"type": "integer", "default": 50},
                "seen": {"type": "array", "items": {"type": "string"}, "default": []},
            },
            "required": ["text"],
            "additionalProperties": False,
        },
        result={"type": "string"},
    )


@pytest.mark.parametrize(
    ("payload", "path", "said"),
    [
        (b"", "text", "missing; it takes text, max_words, seen"),
        (b'{"text": "a", "dry_run": true}', "dry_run", "unknown; it takes text, max_words, seen"),
        (b'{"text": "a", "timeout_s": 1}', "timeout_s", "To set a timeout in Python, use remote"),
        (zmesh.pack({"text": "a", "seen": ["b", 3]}), "seen[1]", "expected `str`, got `int`: 3"),
        (b"hello", "", "the arguments must be one JSON object"),
        (b'{"text": "\xff"}', "", "the arguments must be one JSON object"),
    ],
)
def test_wrong_argument_is_refused_with_its_path(payload, path, said):
    with pytest.raises(zmesh.InvalidArguments) as caught:
        Signature(summarize).read_arguments(payload)
    assert caught.value.path == path
    assert said in str(caught.value)


@pytest.mark.parametrize(
    ("args", "kwargs", "said"),
    [
        (("a", 1, []), {}, r"too many positional arguments \(3\): it takes text, max_words"),
        (("a",), {"text": "b"}, "`text`: given twice"),
        (("a",), {"seen": [print]}, "`seen`: a `builtin_function_or_method` cannot be serialized"),
        (("\ud83d",), {}, "`text`: .* surrogates"),
    ],
)
def test_call_that_cannot_be_packed_is_refused_at_the_caller(args, kwargs, said):
    with pytest.raises(zmesh.InvalidArguments, match=said):
        Signature(summarize).pack_arguments(args, kwargs)


def test_result_that_breaks_its_annotation_is_a_failure_of_the_function():
    with pytest.raises(zmesh.HandlerFailed, match=r"result of summarize does not match .* expected `str`, got `int`"):
        Signature(summarize).read_result(zmesh.pack(7))


def test_field_of_pydantic_gives_a_parameter_its_default_and_its_limits():
    def search(
        words: Iterable[str] = pydantic.Field(),
        top: int = pydantic.Field(3, ge=1, description="how many"),
        seen: list[int] = pydantic.Field(default_factory=list),  # noqa: B008 - users do it
    ): ...

    signature = Signature(search)
    assert signature.read_arguments(b'{"words": ["a"]}') == {"words": ["a"], "top": 3, "seen": []}
    schema = signature.describe().arguments
    assert schema["required"] == ["words"]
    assert schema["properties"]["top"] == {"type": "integer", "minimum": 1, "default": 3, "description": "how many"}
    for payload, said in ((b'{"words": [], "top": 0}', "`top`"), (b'{"words": [7]}', r"`words\[0\]`")):
        with pytest.raises(zmesh.InvalidArguments, match=said):
            signature.read_arguments(payload)


def test_schema_shows_the_form_of_times():
    def plan(at: list[datetime.datetime], alarm: datetime.time | None, length: datetime.timedelta): ...

    signature = Signature(plan)
    at, alarm, length = signature.describe().arguments["properties"].values()
    (at,), (alarm,), (length,) = (each["examples"] for each in (at["items"], alarm["anyOf"][0], length))
    assert signature.read_arguments(json.dumps({"at": [at], "alarm": alarm, "length": length}).encode())


def with_socket(count: int, peers: list[socket.socket]): ...
def with_stars(*words: str): ...
def with_slash(word: str, /): ...
def with_unknown_name(order: "Nowhere"): ...  # noqa: F821 - the mistake under test
def with_late_context(word: str, context: ContextParameter): ...
def with_bad_result() -> socket.socket: ...


@pytest.mark.parametrize(
    ("function", "said"),
    [
        (with_socket, "parameter peers .* `socket` cannot be serialized"),
        (with_stars, r"\*words .* take a list"),
        (with_slash, "word .* remove the /"),
        (with_unknown_name, "parameter order: .* 'Nowhere' is not defined"),
        (with_late_context, "must be the first"),
        (with_bad_result, "the result has the type socket"),
        ("summarize", "is not a function"),
    ],
)
def test_signature_that_cannot_be_serialized_names_its_parameter(function, said):
    with pytest.raises(zmesh.UsageError, match=said):
        Signature(function)


class Model:
    async def __call__(self, context: "ContextParameter", prompt: "str") -> "AsyncIterator[int]":
        yield 1

    @functools.cache  # noqa: B019 - users do it
    def count(self, prompt: str, limit: int = None) -> Iterator[int]: ...  # noqa: RUF013 - users do it


def test_objects_methods_and_wrappers_have_the_signature_that_their_callers_see():
    called = Signature(Model(), "write")
    assert (called.names, called.takes_context, called.is_stream) == (("prompt",), True, True)
    method = Signature(functools.partial(Model().count, "a"))
    assert (method.name, method.is_stream) == ("count", True)
    assert method.read_arguments(b'{"limit": null}') == {"limit": None}
    assert method.describe().result == {"type": "integer"}


# -- schema and decoder agree ------------------------------------------------------------------------------------------

LEAVES = [
    int,
    float,
    str,
    bool,
    Literal["a", "b"],
    Literal[1, 2],
    enum.Enum("Size", {"SMALL": "a", "LARGE": "bb"}),
    Annotated[int, msgspec.Meta(ge=0, lt=3)],
    Annotated[str, msgspec.Meta(min_length=1, pattern="^a")],
]
ATOMS = [None, True, False, -1, 0, 1, 2, 7, 2.0, 0.5, "", "a", "b", "bb", "1"]
KEYS = ["a", "b", "c", "1", "-2"]


def random_type(chance, depth):
    if depth == 0:
        return chance.choice([*LEAVES, Any])
    inner = functools.partial(random_type, chance, depth - 1)
    name = f"Class{chance.getrandbits(32)}"
    return chance.choice(
        [
            inner,
            lambda: list[inner()],
            lambda: set[chance.choice(LEAVES)],
            lambda: tuple[inner(), inner()],
            lambda: dict[chance.choice([str, int, Literal["a", "b"]]), inner()],
            lambda: typing.Optional[inner()],  # noqa: UP045 - not every type supports |
            lambda: int | str | list[inner()],
            lambda: dataclasses.make_dataclass(name, [("a", inner()), ("b", int, 1)]),
            lambda: msgspec.defstruct(name, [("a", inner()), ("b", str, "")], forbid_unknown_fields=True),
            lambda: typing.TypedDict(name, {"a": inner(), "b": typing.NotRequired[bool]}),
            lambda: typing.NamedTuple(name, [("a", inner()), ("b", float)]),
            lambda: pydantic.create_model(name, __config__={"strict": True}, a=(str, ...), b=(bool | None, None)),
        ]
    )()


def random_value(chance, schema):
    """Mostly what the schema asks for, so that a single mistake decides."""
    if chance.random() < 0.08 or not isinstance(schema, dict):
        return chance.choice([*ATOMS, [], {}])
    if "anyOf" in schema:
        return random_value(chance, chance.choice(schema["anyOf"]))
    if schema.get("type") == "array":
        items = schema.get("prefixItems") or [schema.get("items")] * chance.randrange(3)
        return [random_value(chance, each) for each in items] + [1] * (chance.random() < 0.1)
    if schema.get("type") == "object":
        fields = schema.get("properties") or {chance.choice(KEYS): schema.get("additionalProperties")}
        found = {key: random_value(chance, each) for key, each in fields.items() if chance.random() < 0.9}
        return found | ({"c": 1} if chance.random() < 0.05 else {})
    return chance.choice([each for each in ATOMS if jsonschema.Draft202012Validator(schema).is_valid(each)] or ATOMS)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_schema_and_decoder_agree_on_random_signatures(seed):
    chance, verdicts = random.Random(seed), []
    for _ in range(40):

        def function(): ...

        function.__signature__ = inspect.Signature(
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=random_type(chance, 2), **default)
            for name, default in (("a", {}), ("b", {"default": chance.choice([None, 1])}))
        )
        signature = Signature(function)
        schema = signature.describe().arguments
        assert "$ref" not in json.dumps(schema)
        validator = jsonschema.Draft202012Validator(schema)
        for _ in range(15):
            value = random_value(chance, schema)
            try:
                refusal = signature.read_arguments(json.dumps(value).encode()) and None
            except zmesh.InvalidArguments as error:
                refusal = error
            assert validator.is_valid(value) == (refusal is None), (value, schema, refusal)
            verdicts.append(refusal is None)
    assert 0.2 < sum(verdicts) / len(verdicts) < 0.8


def test_a_description_that_is_too_large_keeps_ten_thousand_characters_of_its_text():
    def verbose() -> None:
        pass

    verbose.__doc__ = "x" * 1_000_001
    text, _, note = Signature(verbose).describe().description.partition("\n\n")
    assert (len(text), note) == (10_000, "Its schemas are too large to be shown in full.")
