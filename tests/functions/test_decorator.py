"""``@zmesh.function`` and ``@zmesh.lifespan``, without a mesh."""

import asyncio
import contextlib
import functools
import inspect

import pytest

import zmesh
from zmesh.functions.decorator import (
    FunctionOptions,
    check_durable_name,
    function_options_of,
    is_decorated,
    is_lifespan,
    is_unbound,
)

pytestmark = pytest.mark.computes


def options_of(**options):
    return function_options_of(zmesh.function(**options)(lambda: None))


def test_a_function_is_returned_unchanged_with_the_default_options():
    def work():
        pass

    assert (is_decorated(work), function_options_of(work)) == (False, None)
    assert zmesh.function(work) is work
    assert is_decorated(work)
    assert function_options_of(work) == FunctionOptions(None, None, (), False, 0)
    assert (zmesh.function.__module__, zmesh.lifespan.__module__) == ("zmesh", "zmesh")


def test_the_options_at_their_limits_are_accepted():
    assert options_of(name="a", concurrency=1, raises=KeyError)[:5] == ("a", 1, (KeyError,), False, 0)
    assert options_of(concurrency=10_000, raises=[KeyError], durable=True, retries=1)[1:5] == (
        10_000,
        (KeyError,),
        True,
        1,
    )


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"name": ""}, "non-empty string"),
        ({"name": 7}, "non-empty string"),
        *[({"concurrency": each}, "from 1 to 10,000") for each in (0, -1, 10_001, True, 1.0)],
        *[({"raises": each}, "exception classes") for each in (KeyError(), (KeyError, int), KeyboardInterrupt)],
        ({"durable": "yes"}, "True or False"),
        *[({"durable": True, "retries": each}, "non-negative integer") for each in (-1, 1.0, True)],
        ({"retries": 1}, "add durable=True"),
        ({"schedule": "@daily"}, "schedule only applies to jobs"),
        ({"concurrency_key": ()}, "concurrency_key only applies to jobs"),
    ],
)
def test_an_invalid_option_is_refused(options, text):
    with pytest.raises(zmesh.UsageError, match=text):
        zmesh.function(**options)


@pytest.mark.parametrize(("target", "ending"), [(7, "not 7"), (int, "'int'>"), ("add", "(name='add')")])
def test_only_a_function_can_be_decorated(target, ending):
    with pytest.raises(zmesh.UsageError, match="decorates a function") as caught:
        zmesh.function(target)
    assert str(caught.value).endswith(ending)


def test_options_are_keywords_and_the_function_is_positional():
    kinds = [each.kind for each in inspect.signature(zmesh.function).parameters.values()]
    assert kinds == [inspect.Parameter.POSITIONAL_ONLY, *[inspect.Parameter.KEYWORD_ONLY] * 13]


class Shop:
    @zmesh.function(name="static")
    @staticmethod
    def static():
        return 1

    @zmesh.function(name="of class")
    @classmethod
    def of_class(cls):
        return 2

    @zmesh.function(name="method")
    def method(self):
        return 3

    def plain(self):
        return 4


def test_the_options_are_found_on_methods_partials_and_wrappers():
    bound = zmesh.function(name="bound")(Shop().plain)
    wrapper = functools.update_wrapper(lambda: None, Shop.static, updated=())
    targets = [Shop.static, Shop.of_class, Shop().method, bound, functools.partial(Shop.static), wrapper]
    names = ["static", "of class", "method", "bound", "static", "static"]
    assert [function_options_of(each).name for each in targets] == names
    assert all(map(is_decorated, [*targets[:-1], vars(Shop)["static"], vars(Shop)["of_class"]]))
    assert not any(map(is_decorated, [Shop().plain, functools.partial(Shop.plain), 7]))
    assert bound() == 4


def test_only_a_method_from_its_class_is_unbound():
    targets = Shop.plain, Shop().plain, Shop.static, lambda a: a, lambda z: z, functools.partial(Shop.plain)
    assert list(map(is_unbound, targets)) == [True, False, False, False, False, False]


def test_a_durable_name_has_1_to_200_printable_characters_without_a_slash():
    assert [check_durable_name(name) for name in ("a", "x" * 200)] == ["a", "x" * 200]
    for name in ("", "x" * 201, "a/b", "a\n", 7):
        with pytest.raises(zmesh.UsageError, match="1 to 200 characters"):
            check_durable_name(name)


@pytest.mark.parametrize("wrap", [lambda generator: generator, contextlib.asynccontextmanager])
def test_a_lifespan_is_a_context_manager(wrap):
    events = []

    async def generator(network):
        events.append(network)
        yield
        events.append("end")

    async def main():
        async with declared("start"):
            events.append("serve")

    assert not is_lifespan(generator)
    declared = zmesh.lifespan(wrap(generator))
    asyncio.run(main())
    assert (is_lifespan(declared), events) == (True, ["start", "serve", "end"])


def test_a_lifespan_is_an_async_generator_with_one_parameter():
    async def without_network():
        yield

    for target, text in ((7, "and 7 is not one"), (len, "and len is not one"), (without_network, "one argument")):
        with pytest.raises(zmesh.UsageError, match=text):
            zmesh.lifespan(target)
