"""Middleware: the user's code around every call, job and step (docs/guides/middleware.md).

Callers import the modules that declare middleware, so this module imports neither asyncio nor a node.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager, contextmanager
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final, Literal

import msgspec

from zmesh.base.public import exported_from
from zmesh.base.signatures import declared_signature
from zmesh.errors import UsageError

MIDDLEWARE_ATTRIBUTE: Final = "_zmesh_middleware"
_RETURNED: Final = object()  # ``next`` gives this default when a middleware has returned instead of yielding.


@exported_from("zmesh")
class CallInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The call, job or step that a middleware surrounds."""

    kind: Literal["call", "job", "step", "event"]
    """What is running. A stream counts as a call, and a subscriber handles an event."""
    function: str
    """The name under which the function is served. For a step, this names the enclosing job or call."""
    step: str | None = None
    """A step's id, or else the name of the step's function."""
    job_id: str | None = None
    """The job's id. It is None in a call and in the steps of a call."""
    attempt: int = 1
    """The number of the job's attempt, counting retries and moves to another worker."""
    caller: str = ""
    """The name of the node that made the call or spawned the job."""


Middleware = Callable[[CallInfo], Iterator[object] | AsyncIterator[object]]
Call = Callable[[], Any]


@exported_from("zmesh")
def middleware[Declared: Callable[..., Iterator[object] | AsyncIterator[object]]](generator: Declared, /) -> Declared:
    """Declare code that ``zmesh-node --agent`` runs around every call, job and step of its functions.

        @zmesh.middleware
        def report_errors(call: zmesh.CallInfo):
            try:
                yield
            except Exception as error:
                tracker.capture(error, call.function, call.job_id)
                raise

    The function runs at the ``yield``, in the same thread. Middleware can replace its exception, but cannot suppress
    it. An ``async def`` middleware runs on the event loop, outside all sync middleware. A program that serves functions
    itself passes its middleware to ``AgentNetwork.serve``. Raises ``UsageError``.
    """
    _check(generator)
    setattr(getattr(generator, "__func__", generator), MIDDLEWARE_ATTRIBUTE, True)
    return generator


def is_middleware(value: object) -> bool:
    """Whether a value has ``@zmesh.middleware``. This does not evaluate lazy proxies, like Django's ``settings``."""
    return type(value) in (FunctionType, MethodType, partial) and hasattr(value, MIDDLEWARE_ATTRIBUTE)


def _check(generator: Any) -> None:
    name = getattr(generator, "__qualname__", f"{generator!r:.100}")
    if not (inspect.isgeneratorfunction(generator) or inspect.isasyncgenfunction(generator)):
        raise UsageError(f"the middleware {name} must be a function with one 'yield', and without @contextmanager")
    try:
        declared_signature(generator).bind(None)
    except TypeError:
        raise UsageError(f"the middleware {name} must take one argument, a zmesh.CallInfo") from None


class MiddlewareChain:
    """The middleware of one function, from the outermost to the innermost.

    Async middleware needs the event loop, so it is entered first. Sync middleware follows the function into its thread.
    A sync decorator around an ``async def`` runs code in both places, so sync middleware surrounds each part in turn.
    """

    def __init__(self, generators: list[Middleware]) -> None:
        self._async = [generator for generator in generators if inspect.isasyncgenfunction(generator)]
        self._sync = [generator for generator in generators if generator not in self._async]

    @classmethod
    def of(cls, given: Iterable[Middleware]) -> MiddlewareChain | None:
        """Validate the user's middleware, and return its chain, or None if there is none. Raises ``UsageError``."""
        if not isinstance(given, Iterable):
            raise UsageError(f"middleware={given!r:.100} must be a list, as in middleware=[report_errors]")
        generators = list(given)
        for generator in generators:
            _check(generator)
        return cls(generators) if generators else None

    async def run(self, info: CallInfo, call: Call, in_thread: Callable[[Call], Awaitable[Any]] | None) -> Any:
        """Make a call. ``in_thread`` runs a sync function, and is None for an async one."""
        async with AsyncExitStack() as stack:
            await self._enter_async(stack, info)
            if in_thread is None:
                return await self._run_on_loop(info, call)
            return await in_thread(partial(self._run_in_thread, info, call))

    async def _run_on_loop(self, info: CallInfo, call: Call) -> Any:
        with self._sync_entered(info):
            return await call()

    def _run_in_thread(self, info: CallInfo, call: Call) -> Any:
        with self._sync_entered(info):
            result = call()
        # A sync decorator may return a coroutine. Wrap it, so that the middleware also runs when it is awaited.
        return self._run_on_loop(info, lambda: result) if inspect.isawaitable(result) else result

    async def stream(
        self, info: CallInfo, call: Call, items_of: Callable[[Call], AsyncGenerator[Any]], *, is_sync: bool
    ) -> AsyncGenerator[Any]:
        """Yield the items of a streaming function, with the middleware around the whole iteration.

        ``items_of(call)`` makes the call and iterates over its result, running all sync code in one thread.
        """
        async with AsyncExitStack() as stack:
            await self._enter_async(stack, info)
            if is_sync:
                async_sources: list[object] = []
                async with aclosing(items_of(partial(self._stream_in_thread, info, call, async_sources))) as items:
                    async for item in items:
                        yield item
                if not async_sources:
                    return
                # The sync function has returned an async source of items, so continue on the event loop.
                call = async_sources.pop
            with self._sync_entered(info):
                async with aclosing(items_of(call)) as items:
                    async for item in items:
                        yield item

    def _stream_in_thread(self, info: CallInfo, call: Call, async_sources: list[object]) -> Iterator[Any]:
        """Yield the function's items, or add its result to ``async_sources`` if that needs the event loop."""
        with self._sync_entered(info):
            items = call()
            if isinstance(items, Awaitable | AsyncIterable):
                async_sources.append(items)
            else:
                yield from items

    async def _enter_async(self, stack: AsyncExitStack, info: CallInfo) -> None:
        for generator in self._async:
            await stack.enter_async_context(_around_async(generator(info)))

    def _sync_entered(self, info: CallInfo) -> ExitStack:
        with ExitStack() as stack:
            for generator in self._sync:
                stack.enter_context(_around(generator(info)))
            return stack.pop_all()


@contextmanager
def _around(generator: Any) -> Iterator[None]:
    """Run a middleware generator around a block.

    The block's exception is raised even if the middleware swallows it, because the call would have no result.
    """
    if next(generator, _RETURNED) is _RETURNED:
        raise _wrong_yields(generator)
    try:
        yield
    except BaseException as error:
        try:
            generator.throw(error)
        except StopIteration:
            pass
        else:
            raise _wrong_yields(generator) from error
        raise
    else:
        if next(generator, _RETURNED) is not _RETURNED:
            raise _wrong_yields(generator)
    finally:
        generator.close()


@asynccontextmanager
async def _around_async(generator: Any) -> AsyncIterator[None]:
    if await anext(generator, _RETURNED) is _RETURNED:
        raise _wrong_yields(generator)
    try:
        yield
    except BaseException as error:
        try:
            await generator.athrow(error)
        except StopAsyncIteration:
            pass
        else:
            raise _wrong_yields(generator) from error
        raise
    else:
        if await anext(generator, _RETURNED) is not _RETURNED:
            raise _wrong_yields(generator)
    finally:
        await generator.aclose()


def _wrong_yields(generator: Any) -> UsageError:
    return UsageError(f"the middleware {generator.__qualname__} must reach 'yield' exactly once, or raise an exception")
