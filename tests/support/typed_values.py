"""Random types with random values of them, for the tests that require an exact round trip on every protocol."""

import dataclasses
import datetime
import decimal
import enum
import inspect
import math
import pathlib
import random
import typing
import uuid
from collections.abc import Callable
from typing import Annotated, Any, Literal, NamedTuple

import annotated_types
import attrs
import msgspec
import numpy as np
import numpy.typing as npt
import pydantic
import pytest
import typing_extensions

import zmesh
from zmesh.functions.signatures import Signature


class Size(enum.Enum):
    SMALL = "a"
    LARGE = "1"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Kind(NamedTuple):
    """An annotation, and how to make a value of it."""

    annotation: Any
    make: Callable[[], Any]
    is_ambiguous: bool = False  # it has a union in which a value may have to be refused


class Case(NamedTuple):
    """A function that takes a ``value`` of a random type and returns it, and values for it."""

    function: Callable[..., Any]
    annotation: Any
    values: list[Any]
    arrived: list[Any]  # what the function has got
    is_ambiguous: bool

    @property
    def name(self):
        return self.function.__name__


def exactly(value):
    """A form that is equal for two values only if they are equal, with their classes, digits and UTC offsets."""
    cls = type(value)
    if isinstance(value, np.ndarray):
        return cls, value.dtype.str, value.shape, value.tobytes()
    if isinstance(value, dict):
        return cls, frozenset((exactly(key), exactly(part)) for key, part in value.items())
    if isinstance(value, set | frozenset):
        return cls, frozenset(map(exactly, value))
    if isinstance(value, list | tuple):
        return cls, tuple(map(exactly, value))
    if isinstance(value, datetime.datetime | datetime.time):
        return cls, value.isoformat()
    if hasattr(value, "first"):
        return cls, exactly(value.first), exactly(value.second)
    return cls, repr(value)


def cases(seed, count, *, for_json=False, is_durable=False):
    """With ``for_json``, only types and values that JSON can tell apart."""
    generator = Generator(seed, for_json=for_json)
    for number in range(count):
        kind = generator.kind(depth=number % 4)
        values = [kind.make() for _ in range(3)]
        arrived = []
        function = _echo(f"echo_{number}", kind.annotation, arrived, is_durable)
        yield Case(function, kind.annotation, values, arrived, kind.is_ambiguous)


def _echo(name, annotation, arrived, is_durable):
    """A durable one passes the value through a step."""

    async def keep(value):
        return value

    async def echo(value):
        arrived.append(value)
        return value

    async def echo_through_step(context: zmesh.Context, value):
        arrived.append(value)
        return await context.step(keep, value)

    function = echo_through_step if is_durable else echo
    function.__name__ = function.__qualname__ = name
    for each in (keep, function):
        each.__annotations__ |= {"value": annotation, "return": annotation}
    return zmesh.function(durable=is_durable)(function)


class Generator:
    def __init__(self, seed, *, for_json):
        self._chance = random.Random(seed)
        self._for_json = for_json
        self._count = 0

    def kind(self, depth, *, in_model=False):
        if depth == 0:
            return self._scalar(in_model)
        makers = [self._list, self._tuple, self._set, self._dict, self._optional, self._union, self._named]
        makers += [self._class, self._class, self._twins]
        return self._chance.choice(makers)(depth - 1, in_model)

    def _of(self, annotation, *values):
        return Kind(annotation, lambda: self._chance.choice(values))

    def _keys(self):
        moments = [
            datetime.datetime.fromisoformat(text)
            for text in (
                "2031-01-01T00:30:00+01:00",
                "1969-12-31T23:59:59.999999-09:30",
                "2030-06-01T12:00:00.000001+05:45",
                "2030-06-01T12:00:00+00:00",
                "2030-06-01T00:00:00",
            )
        ]
        digits = map(decimal.Decimal, ("0.10", "12345678901234567.89", "-3"))
        return [
            self._of(int, 0, 1, -1, 255, 2**53 + 1, -(2**63), 2**64 - 1),
            self._of(str, "", "a", "1", "null", "2030-06-01", "ü\N{GRINNING FACE}", " two\nlines "),
            self._of(datetime.datetime, *moments),
            self._of(datetime.date, datetime.date(2030, 6, 1), datetime.date.min),
            self._of(decimal.Decimal, *digits),
            self._of(uuid.UUID, uuid.UUID(int=7), uuid.UUID(int=2**128 - 1)),
            self._of(Size, *Size),
            self._of(Level, *Level),
            self._of(Literal["a", "b"], "a", "b"),
        ]

    def _scalar(self, in_model):
        floats = (0.0, 1.0, 0.1, -2.5e-300, 1e22, 2.0**53, *(() if self._for_json else (math.inf, math.nan, -0.0)))
        kinds = [
            *self._keys(),
            self._of(float, *floats),
            self._of(bool, True, False),
            self._of(bytes, b"", b"text", *(() if self._for_json and in_model else [b"\xc9\0\0\0\x0c\xff\xd6\xff"])),
            self._of(datetime.time, datetime.time(0), datetime.time.fromisoformat("23:59:59.000001+02:00")),
            self._of(datetime.timedelta, datetime.timedelta(0), datetime.timedelta(-1, 2, 3)),
            self._of(pathlib.Path, pathlib.Path("a/b"), pathlib.Path("1")),
            self._of(Annotated[int, msgspec.Meta(ge=1)], 1, 9),
            self._of(Annotated[float, annotated_types.Interval(gt=0, le=1)], 0.5, 1.0),
            self._of(Annotated[decimal.Decimal, pydantic.Field(ge=0)], decimal.Decimal("12345678901234567.89")),
            self._of(pydantic.HttpUrl, pydantic.TypeAdapter(pydantic.HttpUrl).validate_python("http://a.example/b")),
        ]
        if not in_model:
            kinds.append(self._of(npt.NDArray[np.int64], np.array([[2**62 + 1], [-1]]), np.zeros((2, 0), "i8")))
            kinds.append(self._of(npt.NDArray[np.float32], np.array([0.1, np.nan], "f4")))
            kinds.append(self._of(npt.NDArray[np.str_], np.array(["a", "bü"])))
        return self._chance.choice(kinds)

    def _several(self, kind):
        return [kind.make() for _ in range(self._chance.randrange(3))]

    def _list(self, depth, in_model):
        item = self.kind(depth, in_model=in_model)
        if self._chance.random() < 0.3:
            return Kind(tuple[item.annotation, ...], lambda: tuple(self._several(item)), item.is_ambiguous)
        return Kind(list[item.annotation], lambda: self._several(item), item.is_ambiguous)

    def _tuple(self, depth, in_model):
        first, second = (self.kind(depth, in_model=in_model) for _ in range(2))
        annotation = tuple[first.annotation, second.annotation]
        return Kind(annotation, lambda: (first.make(), second.make()), first.is_ambiguous or second.is_ambiguous)

    def _set(self, _depth, _in_model):
        item = self._chance.choice(self._keys())
        cls = self._chance.choice([set, frozenset])
        return Kind(cls[item.annotation], lambda: cls(self._several(item)))

    def _dict(self, depth, in_model):
        key = self._chance.choice(self._keys())
        value = self.kind(depth, in_model=in_model)
        annotation = dict[key.annotation, value.annotation]
        return Kind(annotation, lambda: {each: value.make() for each in self._several(key)}, value.is_ambiguous)

    def _either(self, kinds, *, is_ambiguous):
        annotation = typing.Union[*(each.annotation for each in kinds)]  # not every annotation supports |
        is_ambiguous = is_ambiguous or any(each.is_ambiguous for each in kinds)
        return Kind(annotation, lambda: self._chance.choice(kinds).make(), is_ambiguous)

    def _optional(self, depth, in_model):
        return self._either([self.kind(depth, in_model=in_model), self._of(None, None)], is_ambiguous=False)

    def _union(self, depth, in_model):
        if self._for_json or self._chance.random() < 0.3:
            members = [self._of(int, 1), self._of(str, "1"), self._list(depth, in_model)]
            return self._either(members, is_ambiguous=False)
        return self._either([self.kind(depth, in_model=in_model) for _ in range(2)], is_ambiguous=True)

    def _named(self, depth, in_model):
        inner = self.kind(depth, in_model=in_model)
        make_name = self._chance.choice([typing.NewType, typing_extensions.TypeAliasType])
        return inner._replace(annotation=make_name(self._name(), inner.annotation))

    def _name(self):
        self._count += 1
        return f"Class{self._count}"

    def _class(self, depth, in_model):
        flavors = ["dataclass", "model", "typed dict", "named tuple", *([] if in_model else ["struct", "attrs"])]
        flavor = self._chance.choice(flavors)
        return self._with_fields(flavor, *(self.kind(depth, in_model=in_model or flavor == "model") for _ in range(2)))

    def _twins(self, depth, in_model):
        """A union of classes with the same fields."""
        if self._for_json:
            return self._class(depth, in_model)
        fields = [self.kind(depth, in_model=True) for _ in range(2)]
        flavors = ["dataclass", "model", *([] if in_model else ["struct", "attrs"])]
        twins = [self._with_fields(self._chance.choice(flavors), *fields) for _ in range(3)]
        return self._either(twins, is_ambiguous=False)

    def _with_fields(self, flavor, first, second):
        name = self._name()
        hints = {"first": first.annotation, "second": second.annotation}
        if flavor == "model":
            second_field = (second.annotation, pydantic.Field(alias="Second"))
            cls = pydantic.create_model(name, first=(first.annotation, ...), second=second_field)
            return Kind(
                cls,
                lambda: cls.model_construct(first=first.make(), Second=second.make()),
                first.is_ambiguous or second.is_ambiguous,
            )
        cls = {
            "dataclass": lambda: dataclasses.make_dataclass(name, hints.items()),
            "struct": lambda: msgspec.defstruct(name, hints.items(), rename="upper"),
            "attrs": lambda: attrs.make_class(name, {key: attrs.field(type=hints[key]) for key in hints}),
            "typed dict": lambda: typing_extensions.TypedDict(name, hints),
            "named tuple": lambda: NamedTuple(name, hints.items()),
        }[flavor]()
        is_ambiguous = first.is_ambiguous or second.is_ambiguous
        return Kind(cls, lambda: cls(first=first.make(), second=second.make()), is_ambiguous)


def signature_for(annotation, default=inspect.Parameter.empty):
    """The signature of ``echo(value: annotation) -> annotation``."""

    def echo(): ...

    parameter = inspect.Parameter("value", inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)
    echo.__signature__ = inspect.Signature([parameter], return_annotation=annotation)
    return Signature(echo)


def sent(annotation, value):
    """What a function gets from a Python caller that has its signature."""
    signature = signature_for(annotation)
    return signature.read_arguments(signature.pack_arguments((), {"value": value}))["value"]


def from_json(annotation, text):
    """What a function gets from any other caller."""
    return signature_for(annotation).read_arguments(f'{{"value": {text}}}'.encode())["value"]


def refusal(send, annotation, value):
    """The path within the argument, and the reason."""
    with pytest.raises(zmesh.InvalidArguments) as caught:
        send(annotation, value)
    return str(caught.value).removeprefix("echo: argument `value").replace("`: ", ": ", 1).removeprefix(": ")
