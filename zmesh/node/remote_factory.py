"""``RemoteFactory``: the method ``remote`` of ``AgentNetwork`` and ``AsyncClient``, with its overloads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack, overload

from zmesh.functions.callee import Callee, CallOptions, Target
from zmesh.functions.remote import BaseRemote, NamedRemote, Remote, RemoteStream
from zmesh.functions.signatures import FunctionInfo
from zmesh.node.context import Context, MethodTakesAnything, TakesAnything

P = ParamSpec("P")
R = TypeVar("R")


class RemoteFactory(ABC):
    """Gives a remote the signature of its function, without the ``Context``. A subclass creates the remote."""

    # The exact result types keep mypy from taking a signature with Any in it, such as an array's, for ambiguous.
    # A first parameter that accepts anything would pass for a Context, so it comes first.
    @overload
    def remote(self, function: str, /, *, key: str | None = None, **options: Unpack[CallOptions]) -> NamedRemote: ...
    @overload
    def remote(
        self, function: FunctionInfo, /, *, key: str | None = None, **options: Unpack[CallOptions]
    ) -> Remote[..., Any]: ...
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
        function: Callable[Concatenate[Any, Context, P], AsyncIterator[R] | Iterator[R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self,
        function: Callable[Concatenate[Any, Context, P], Coroutine[Any, Any, R]],
        /,
        *,
        key: str,
        **options: Unpack[CallOptions],
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Any, Context, P], R], /, *, key: str, **options: Unpack[CallOptions]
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
        function: Callable[Concatenate[Context, P], AsyncIterator[R] | Iterator[R]],
        /,
        **options: Unpack[CallOptions],
    ) -> RemoteStream[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Context, P], Coroutine[Any, Any, R]], /, **options: Unpack[CallOptions]
    ) -> Remote[P, R]: ...
    @overload
    def remote(
        self, function: Callable[Concatenate[Context, P], R], /, **options: Unpack[CallOptions]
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
        """A function of the mesh, to call like the function itself: ``await network.remote(summarize)(text)``.

        For a method of an actor, ``key`` selects the instance: ``remote(Chat.say, key="alice")``.

        A remote has the function's name, docstring and signature, so an agent framework can use it as a tool. With an
        item of ``functions()`` in place of ``function``, it takes and returns the JSON values of that item's schemas.

        Only the signature of ``function`` is used, so you can pass a stub. With a name, results are plain values.
        ``CallOptions`` lists the options. Nothing is sent before the first call, so a remote can be created at the top
        of a module, before joining. Raises ``UsageError``.
        """
        return self._remote_for(Callee.of(function, key), options)

    @abstractmethod
    def _remote_for(self, callee: Callee, options: CallOptions) -> BaseRemote:
        """The remote of ``remote``. Raises ``UsageError``."""
