"""The cases for serialization. Each packs and unpacks a value, and is compared with msgspec, pydantic or pickle."""

import pickle
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec
import numpy as np
import pydantic

import zmesh
from harness.operations.case import FIELDS, ITEM, Case, Item, encode


class Model(pydantic.BaseModel):
    name: str
    count: int
    price: float
    tags: list[str]
    note: str = ""


@dataclass
class Opened:
    """It has the same fields as ``Closed``, so ``pack`` adds its name."""

    door: str
    at: float


@dataclass
class Closed:
    door: str
    at: float


MODELS: Final = [Model(**FIELDS) for _ in range(1000)]
MODELS_ADAPTER: Final = pydantic.TypeAdapter(list[Model])
ARRAY: Final = np.random.default_rng(0).random((250, 250))


def repickle(data: bytes) -> bytes:
    return pickle.dumps(pickle.loads(data))  # noqa: S301 - the benchmark's own data


def _with_zmesh(value: object, kind: Any) -> object:
    return zmesh.unpack(zmesh.pack(value), kind)


def _with_msgspec(value: object, kind: Any) -> object:
    return msgspec.msgpack.decode(encode(value), type=kind)


def _with_pickle(value: object, _kind: Any) -> object:
    return pickle.loads(pickle.dumps(value))  # noqa: S301 - the benchmark's own data


def _as_model(value: Any, _kind: Any) -> object:
    return Model.model_validate_json(value.model_dump_json())


def _as_models(value: Any, _kind: Any) -> object:
    return MODELS_ADAPTER.validate_json(MODELS_ADAPTER.dump_json(value))


def _case(name: str, count: int, value: object, kind: Any, with_library: Callable[[object, Any], object]) -> Case:
    ours = partial(_with_zmesh, value, kind)
    theirs = partial(with_library, value, kind)
    return Case(f"pack/{name}", count, node=lambda _side: ours, library=lambda _side: theirs)


def cases() -> Iterator[Case]:
    yield _case("dataclass", 20_000, ITEM, Item, _with_msgspec)
    yield _case("same-fields-as-another", 10_000, Opened("hall", 1.5), Opened, _with_msgspec)
    yield _case("1000-dataclasses", 50, [Item(**FIELDS) for _ in range(1000)], list[Item], _with_msgspec)
    yield _case("1000-dicts", 50, [dict(FIELDS) for _ in range(1000)], list[dict[str, Any]], _with_msgspec)
    yield _case("model", 10_000, MODELS[0], Model, _as_model)
    yield _case("1000-models", 20, MODELS, list[Model], _as_models)
    yield _case("small-array", 10_000, ARRAY[0, :16], np.ndarray, _with_pickle)
    yield _case("500KB-array", 500, ARRAY, np.ndarray, _with_pickle)
