"""``RemoteFactory``: the method ``remote`` of ``AgentNetwork`` and ``AsyncClient``, with its overloads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar, Unpack, overload

from zmesh.functions.callee import CallOptions
from zmesh.functions.remote import BaseRemote, NamedRemote, Remote, RemoteStream
from zmesh.node.context import Context, TakesAnything

P = ParamSpec("P")
R = TypeVar("R")


class RemoteFactory(ABC):
    """Gives a remote the signature of its function, without the ``Context``. A subclass creates the remote."""

    # The exact result types keep mypy from taking a signature with Any in it, such as an array's, for ambiguous.
    # A first parameter that accepts anything would pass for a Context, so it comes first.
    @overload
    def remote(self, function: str, /, **options: Unpack[CallOptions]) -> NamedRemote: ...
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
    def remote(self, function: Callable[..., Any] | str, /, **options: Unpack[CallOptions]) -> object:
        """A function of the mesh, to call like the function itself: ``await network.remote(summarize)(text)``.

        Only the signature of ``function`` is used, so you can pass a stub. With a name, results are plain values.
        ``CallOptions`` lists the options. Nothing is sent before the first call, so a remote can be created at the top
        of a module, before joining. Raises ``UsageError``.
        """
        return self._remote_for(function, options)

    @abstractmethod
    def _remote_for(self, function: Callable[..., Any] | str, options: CallOptions) -> BaseRemote:
        """The remote of ``remote``. Raises ``UsageError``."""
