"""What a caller knows of a function, and the options of its calls."""

import functools
from collections.abc import Iterator

import pytest

import zmesh
from zmesh.functions.callee import Callee, checked_call_options

pytestmark = pytest.mark.computes


class Shop:
    @zmesh.function(name="price", raises=KeyError)
    def quote(self, item: str, count: int = 1) -> int:
        return count

    def items(self) -> Iterator[str]:
        yield "tea"


def test_a_name_is_all_that_is_known_of_a_function_by_name():
    callee = Callee.of("price")
    assert (callee.name, callee.signature, callee.marks.raises, callee.is_stream) == ("price", None, (), False)
    assert callee.read(zmesh.pack({"a": 1})) == {"a": 1}


@pytest.mark.parametrize("target", [Shop.quote, Shop().quote, functools.partial(Shop().quote)])
def test_a_method_is_named_by_its_class_or_by_an_instance(target):
    callee = Callee.of(target)
    assert (callee.name, callee.marks.raises, callee.is_stream) == ("price", (KeyError,), False)
    assert zmesh.unpack(callee.pack(("tea",), {"count": 2}, ())) == {"item": "tea", "count": 2}


def test_a_signature_is_read_once():
    first = Callee.of(Shop().items)
    assert (first.is_stream, first.signature) == (True, Callee.of(Shop().items).signature)


@pytest.mark.parametrize("target", ["", 7, Shop])
def test_only_a_function_or_a_name_can_be_called(target):
    with pytest.raises(zmesh.UsageError, match="takes a function or its name"):
        Callee.of(target)


@pytest.mark.parametrize(("target", "remedy"), [(Shop, "as in Shop.METHOD"), (Shop.items, "@zmesh.function on each")])
def test_a_mistaken_actor_call_names_the_remedy(target, remedy):
    with pytest.raises(zmesh.UsageError, match=remedy):
        Callee.of(target, key="alice")


def test_arguments_by_position_get_the_names_of_the_parameters():
    packed = Callee.of("price").pack(("tea", 2), {"note": ""}, ["item", "count", "note"])
    assert zmesh.unpack(packed) == {"item": "tea", "count": 2, "note": ""}


@pytest.mark.parametrize(("args", "kwargs"), [((1, 2, 3), {}), ((1,), {"item": 1}), ((1, 2, 3), {"a": 1, "b": 2})])
@pytest.mark.parametrize("target", ["price", Shop.quote])
def test_surplus_arguments_are_an_error_of_the_call(target, args, kwargs):
    with pytest.raises(zmesh.InvalidArguments, match="price: ") as caught:
        Callee.of(target).pack(args, kwargs, ["item", "count"])
    assert caught.value.is_of_call


def test_options_that_are_none_are_left_out():
    assert checked_call_options("f", {"to": None, "timeout_s": 1.0}) == {"timeout_s": 1.0}
    assert checked_call_options("f", {"idempotent": True, "hedge_after_s": 1.0})
    assert (zmesh.CallOptions.__module__, zmesh.CallOptions.__required_keys__) == ("zmesh", frozenset())


@pytest.mark.parametrize(
    "options",
    [
        {"size": 1},
        {"to": "a"},
        {"timeout_s": -1},
        {"idle_timeout_s": -1},
        {"hedge_after_s": 1},
        {"on_progress": 1},
        {"ahead": 0},
    ],
    ids=str,
)
def test_an_invalid_option_is_refused(options):
    with pytest.raises(zmesh.UsageError):
        checked_call_options("f", options)
