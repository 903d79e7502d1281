"""Actors on all three APIs, with real threads."""

import pickle
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

import zmesh
from tests.support.real_meshes import PATIENCE_S


@zmesh.actor
@dataclass
class Cart:
    items: list[str] = field(default_factory=list)

    @zmesh.function
    def add(self, item: str) -> Iterator[str]:
        self.items.append(item)
        yield from self.items

    @zmesh.function(read_only=True)
    def count(self) -> int:
        return len(self.items)

    @zmesh.function
    def call_itself(self, context: zmesh.Context) -> None:
        zmesh.connect().remote(Cart.call_itself, key=context.actor_key)()


@pytest.fixture
def node(make_worker):
    """With the timings of other tests, a new host would wait nine seconds for the lease of a possible predecessor."""
    node = make_worker(timings=zmesh.Timings(least_wait_s=30.0))
    node.serve()
    return node


def test_actor_is_called_by_method_and_by_name(api, node):
    node.serve(Cart)
    assert list(api.remote(Cart.add, key="alice")("tea")) == ["tea"]
    assert list(api.remote("Cart.add", key="alice")("milk")) == ["tea", "milk"]
    assert api.remote(Cart.count, key="alice")() == 2
    assert api.remote("Cart.count", key="bob")() == 0
    with pytest.raises(zmesh.InvalidArguments, match="Cart is an actor"):
        api.remote(Cart.count)()
    with pytest.raises(zmesh.HandlerFailed, match="Cart 'alice' waits for itself"):
        api.remote(Cart.call_itself, key="alice")()


def test_pickled_remote_keeps_its_key():
    with zmesh.connect() as mesh, pytest.raises(zmesh.InvalidArguments, match="given twice"):
        pickle.loads(pickle.dumps(mesh.remote(Cart.count, key="alice")))(key="bob")  # noqa: S301  # its own pickle


@pytest.mark.parametrize("api_kind", ["blocking"])
def test_thread_of_an_abandoned_stream_neither_delays_nor_changes_later_calls(api, node):
    is_running = threading.Event()
    may_continue = threading.Event()
    has_changed = threading.Event()

    @zmesh.actor
    class SlowCart(Cart):
        @zmesh.function
        def add_late(self) -> Iterator[None]:
            yield
            is_running.set()
            may_continue.wait(PATIENCE_S)
            self.items.append("late")
            has_changed.set()

    node.serve(SlowCart)
    add = api.remote(SlowCart.add, key="k")
    stream = api.remote(SlowCart.add_late, key="k")()
    next(stream)
    assert is_running.wait(PATIENCE_S)
    stream.close()
    assert list(add("tea")) == ["tea"]
    may_continue.set()
    assert has_changed.wait(PATIENCE_S)
    assert list(add("milk")) == ["tea", "milk"]
