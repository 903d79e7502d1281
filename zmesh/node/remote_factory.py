"""``RemoteFactory``: the method ``remote`` of ``AgentNetwork`` and ``AsyncClient``, with its overloads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack, overload

from zmesh.node.function_types import (
    CallOptions,
    ContextT,
    FunctionInfo,
    MethodTakesAnything,
    NamedRemote,
    Remote,
    RemoteStream,
    TakesAnything,
    Target,
    UnboundMethod,
    UnboundMethodTakesAnything,
)

P = ParamSpec("P")
R = TypeVar("R")


class RemoteFactory(ABC):
    """A base class that provides ``remote`` with its type hints. A subclass implements ``_remote_for``.

    The overloads give the returned proxy the signature of its function, without ``self`` and the ``Context``.
    """

    # A type checker takes the first overload that matches. The overloads come in four groups: for a name or a
    # description, for a method of an actor (with ``key``), for a method of another class, and for a function.
    #
    # The last three groups begin with callables whose first parameter accepts anything, because a type checker would
    # otherwise mistake that parameter for a ``Context``. Callables with a ``Context`` follow, and then all others. Each
    # of these cases has a variant for streams, for coroutines and for plain results.
    #
    # Some variants name ``AsyncIterator`` and ``Iterator`` separately. Without such an exact match, mypy finds the
    # overloads ambiguous for a function whose signature contains ``Any``, as the type of an array does.

    # These take a name or a description.
    @overload
    def remote(self, function: str, /, *, key: str | None = None, **options: Unpack[CallOptions]) -> NamedRemote: ...
    @overload
    def remote(
        self, function: FunctionInfo, /, *, key: str | None = None, **options: Unpack[CallOptions]
    ) -> Remote[..., Any]: ...

    # These take a method of an actor.
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: MethodTakesAnything[P, AsyncIterator[R] | Iterator[R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: MethodTakesAnything[P, Coroutine[Any, Any, R]], /, *, key: str, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: MethodTakesAnything[P, R], /, *, key: str, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: Callable[Concatenate[Any, ContextT, P], AsyncIterator[R] | Iterator[R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: Callable[Concatenate[Any, ContextT, P], Coroutine[Any, Any, R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Any, ContextT, P], R], /, *, key: str, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[Concatenate[Any, P], AsyncIterator[R]], /, *, key: str, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[Concatenate[Any, P], Iterator[R]], /, *, key: str, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Any, P], R], /, *, key: str, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...

    # These take a method of any other class.
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: UnboundMethodTakesAnything[P, AsyncIterator[R] | Iterator[R]], /, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: UnboundMethodTakesAnything[P, Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(self, function: UnboundMethodTakesAnything[P, R], /, **options: Unpack[CallOptions]) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: UnboundMethod[Concatenate[ContextT, P], AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: UnboundMethod[Concatenate[ContextT, P], Coroutine[Any, Any, R]],
        /,
        **options: Unpack[CallOptions],
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: UnboundMethod[Concatenate[ContextT, P], R], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: UnboundMethod[P, AsyncIterator[R]], /, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: UnboundMethod[P, Iterator[R]], /, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: UnboundMethod[P, Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(self, function: UnboundMethod[P, R], /, **options: Unpack[CallOptions]) -> Remote[P, R]: ...

    # These take a function.
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: TakesAnything[P, AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: TakesAnything[P, Coroutine[Any, Any, R]],
        /,
        **options: Unpack[CallOptions],
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: TakesAnything[P, R], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self,
        function: Callable[Concatenate[ContextT, P], AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[ContextT, P], Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[ContextT, P], R], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[P, AsyncIterator[R]], /, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(  # type: ignore[overload-overlap]  # the first match counts
        self, function: Callable[P, Iterator[R]], /, **options: Unpack[CallOptions]
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(self, function: Callable[P, R], /, **options: Unpack[CallOptions]) -> Remote[P, R]: ...
    def remote(self, function: Target, /, *, key: str | None = None, **options: Unpack[CallOptions]) -> object:
        """Return a proxy for a function of the mesh, which you call like the function itself.

            summary = await mesh.remote(summarize)(text)
            job = await mesh.remote(resize).spawn("cat.png", 640)
            await mesh.remote(Account.deposit, key="alice")(5)

        The proxy has the function's name, docstring and signature, so an agent framework can use it as a tool. Nothing
        is sent before the first call, so you can create a proxy at the top of a module.

        Args:
            function: The function, or a stub with its signature. With a name instead, results are plain values. With an
                item of ``functions()``, the proxy takes and returns the JSON values of that item's schemas.
            key: Selects the instance, if the function is a method of an actor.
            **options: The ``CallOptions`` of every call or job, such as ``timeout_s``, ``priority`` and ``delay_s``.

        Raises:
            UsageError: The function, the key or an option is invalid.
        """
        return self._remote_for(function, key, options)

    @abstractmethod
    def _remote_for(self, function: Target, key: str | None, options: CallOptions) -> object:
        """Create the proxy that ``remote`` returns. Raises ``UsageError``."""
