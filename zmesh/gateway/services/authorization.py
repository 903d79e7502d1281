"""The one check for outsiders, at every door: HTTP, WebSocket, MCP, A2A and the commands of ``zmesh``.

A door carries out each request inside ``with AuthorizedRequest(rights)``, and the code of the request calls
``rights.check`` before it acts. The permit remembers these checks, makes them again when the policy or the token
changes, and interrupts the request if one fails. What outlasts a request, such as a membership in a group, uses
``rights.listen``.

``zmesh mcp`` imports this module before the library is loaded.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import re
import shlex
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self, TypeVar, cast
from weakref import WeakSet

import zmesh.security
from zmesh.base.model import now_ms
from zmesh.errors import KeystoreError, NetworkError, Refused

if TYPE_CHECKING:
    from zmesh import AgentNetwork
    from zmesh.base.process.tasks import Tasks
    from zmesh.security import Token, Tokens

LOOK_S: Final = 1.0  # between two looks at the tokens of callers that are only waiting
MAX_REVOKED: Final = 1000  # tokens whose names are remembered, for the audit log
SUBSCRIBE: Final = "subscribe to"
UNNAMED: Final = re.compile(r"token-\d+")  # as ``zmesh token`` calls those that were given no name
NODE_RULE: Final = "the rights of the gateway's machine"
HOW_TO_GET_IN: Final = "type 'zmesh token' on the gateway's machine, and send 'Authorization: Bearer TOKEN'"

T = TypeVar("T")
Listener = Callable[[], None]

_permit: ContextVar[AuthorizedRequest | None] = ContextVar("permit", default=None)  # of the running request
_noted: WeakSet[BaseException] = WeakSet()  # refusals that are counted already


class Frontend(enum.StrEnum):
    """The ways by which outsiders reach the mesh."""

    HTTP = "http"
    WEBSOCKET = "websocket"
    MCP = "mcp"
    A2A = "a2a"
    COMMAND = "command"


class NotLetIn(Refused):
    """The caller sent no token, or an invalid one."""


class ClientRights:
    """The rights of the machine's own user: those of the node, which refuses by itself what it may not do.

    ``act`` is an ``Act``, or its word in the policy. ``target`` is a capability, a group or a key, depending on
    ``act``, or the id of the agent that receives a message.
    """

    def __init__(self, network: AgentNetwork, door: Frontend) -> None:
        self.network = network
        self.door = door
        self._listeners: dict[Listener, None] = {}
        self._stop_following: Listener | None = None

    @property
    def name(self) -> str:
        """The name that ``zmesh token`` was given; "" without a token."""
        return ""

    @property
    def owner(self) -> str:
        """Whose jobs the caller's are; "" without a token."""
        return ""

    def may(self, act: str, target: str | int) -> bool:
        """Whether the act is allowed. Nothing is counted or remembered: this is for leaving things out of lists."""
        return self._node_may(act, target)

    def _node_may(self, act: str, target: str | int) -> bool:
        """The node checks a group only when it is joined, and what its own agents publish would go on arriving."""
        return act != SUBSCRIBE or self.network.allows_roles(None, zmesh.security.Act(act), target)

    def decide(self, act: str, target: str | int) -> None:
        """Raise ``Refused`` unless the act is allowed. Refusals are counted, also those of an observed policy."""
        if not self._node_may(act, target):
            try:
                self.network.check_roles(None, zmesh.security.Act(act), target)
            except Refused as error:
                self._refused(error, "node", f"{act} {target}", NODE_RULE)
                raise

    def check(self, act: str, target: str | int) -> None:
        """``decide`` now, and again at each change for as long as the running request lasts."""
        self.decide(act, target)
        if (permit := _permit.get()) is not None and permit.rights is self and permit.is_open:
            permit.needs[act, target] = None

    def is_valid(self) -> bool:
        """Whether the token is still valid. This looks at the file of tokens."""
        return True

    def check_valid(self) -> None:
        """Raise ``NotLetIn`` once the token has expired or was revoked. Call it after a wait, before data moves."""

    def note(self, error: BaseException | None) -> None:
        """Count the error with which a request has ended, if this node or another one has refused it."""
        if isinstance(error, Refused) and error not in _noted:
            self._refused(error, "node", "", NODE_RULE)

    def _refused(self, error: Refused, cause: str, what: str = "", rule: str = "") -> Refused:
        _noted.add(error)
        who = f"token {self.name}" if self.name and rule else ""
        with suppress(NetworkError):  # the network was left
            self.network.note_refusal(self.door, cause, who, what or str(error), rule)
        return error

    def listen(self, listener: Listener) -> Listener:
        """Call ``listener`` whenever these rights may have changed. Returns a function that ends this."""
        self._add(listener)
        return partial(self._forget, listener)

    def _add(self, listener: Listener) -> None:
        if self._stop_following is None:
            self._stop_following = self._follow()
        self._listeners[listener] = None

    def _follow(self) -> Listener:
        return self.network.on_policy_change(self._changed)

    def _forget(self, listener: Listener) -> None:
        self._listeners.pop(listener, None)
        if not self._listeners and self._stop_following is not None:
            self._stop_following()
            self._stop_following = None

    def _changed(self) -> None:
        for listener in list(self._listeners):
            if listener in self._listeners:
                with suppress(NetworkError):  # the network was left, which ends everything
                    listener()


class Caller(ClientRights):
    """The rights of somebody who has sent a valid token: what its limits, its roles and the node all allow."""

    def __init__(self, network: AgentNetwork, door: Frontend, tokens: ValidTokens, token: Token) -> None:
        super().__init__(network, door)
        self._tokens = tokens
        self._token = token
        self._is_valid = True  # at the last look
        self._limits = token.limits()

    @property
    def name(self) -> str:
        return self._token.name

    @property
    def owner(self) -> str:
        """The token's name, so that its successor and its namesakes on other machines have the same jobs.

        A name that nobody has chosen says nothing of its holder, and goes to the next token once this one has ended.
        """
        return f"{self.name}~{self._token.digest.hex()[:12]}" if UNNAMED.fullmatch(self.name) else self.name

    @property
    def expires_ms(self) -> int:
        """When the token expires."""
        return self._token.expires_ms

    def copy(self) -> Caller:
        """The same caller, for something that outlasts the request."""
        return Caller(self.network, self.door, self._tokens, self._token)

    def has_same_token(self, other: Caller) -> bool:
        """Whether both have the same token, not only tokens of the same name."""
        return self._token.digest == other._token.digest

    def renew(self, other: Caller) -> None:
        """Go on with the token of ``other``. All that is open is checked again."""
        self._take(other._token)

    def _take(self, token: Token | None) -> None:
        if self._is_valid is (token is not None) and token in (None, self._token):
            return
        self._is_valid = token is not None
        if token is not None:
            self._token, self._limits = token, token.limits()
        self._changed()

    def may(self, act: str, target: str | int) -> bool:
        roles = self._token.roles
        return (
            self._is_within_limits(act, target)
            and (not roles or self.network.allows_roles(roles, zmesh.security.Act(act), target))
            and self._node_may(act, target)
        )

    def decide(self, act: str, target: str | int) -> None:
        if self._limits is not None and not self._is_within_limits(act, target):
            what = f"{act} agent {target}" if isinstance(target, int) else f"{act} {target}"
            text = f"the token {self.name!r} does not allow to {what}: make one with {_missing_right(act, target)}"
            raise self._refused(Refused(text), "limits", what, "the limits of the token")
        if roles := self._token.roles:
            try:
                self.network.check_roles(roles, zmesh.security.Act(act), target, who=f"token {self.name}")
            except Refused as error:
                self._refused(error, "policy")  # the node logs it with the other refusals of the policy
                raise
        if act == SUBSCRIBE:
            super().decide(act, target)

    def _is_within_limits(self, act: str, target: str | int) -> bool:
        if (limits := self._limits) is None:
            return True
        everybody = limits.actor("", ())
        acts = zmesh.security.Act
        if isinstance(target, str):
            return limits.find(everybody, acts(act), target) is not None
        agent = self.network.registry.agent(target)
        able = agent.capabilities if agent is not None else ()
        return any(limits.find(everybody, acts.ASK, capability) is not None for capability in able)

    def is_valid(self) -> bool:
        try:
            known = self._tokens.known()
        except KeystoreError:
            known = {}
        token = self._token
        at_ms = now_ms()
        if not (self._is_valid and known.get(token.digest) is token and at_ms < token.expires_ms):
            self.compare(known, at_ms)
        return self._is_valid

    def compare(self, known: Mapping[bytes, Token], at_ms: int) -> None:
        """Tell the listeners if the token is no longer what it was."""
        token = known.get(self._token.digest)
        if token is None or at_ms >= token.expires_ms:
            self._take(None)
        elif token is not self._token or not self._is_valid:
            self._take(token)
            self._token = token

    def check_valid(self) -> None:
        if not self.is_valid():
            error = NotLetIn(f"the token {self.name!r} is not valid any more: {HOW_TO_GET_IN}")
            raise self._refused(error, "token", "go on", _why_invalid(self._token))

    def _follow(self) -> Listener:
        stop = super()._follow()
        watched = self._tokens.watch(self)

        def stop_both() -> None:
            stop()
            del watched[self]

        return stop_both


def _missing_right(act: str, target: str | int) -> str:
    """The option of ``zmesh token`` that would allow it."""
    if isinstance(target, int):
        return "--may 'ask CAPABILITY', for something that this agent can do"
    return f"--may {shlex.quote(act if act == 'administer' else f'{act} {target}')}"


def _why_invalid(token: Token) -> str:
    return "the token has expired" if now_ms() >= token.expires_ms else "the token was revoked"


class AuthorizedRequest:
    """One request while it is carried out, as a context manager in the request's task.

    If something that the request has checked is forbidden later, or its token becomes invalid, the task is cancelled,
    and the block raises ``Refused``.
    """

    __slots__ = ("_is_cancelling", "_may_cancel", "_needs_token", "_task", "is_open", "loss", "needs", "rights")

    def __init__(self, rights: ClientRights, *, needs_token: bool = True) -> None:
        """Without ``needs_token`` the request goes on with an invalid token, while its door holds back the results."""
        self.rights = rights
        self.needs: dict[tuple[str, str | int], None] = {}  # acts and their targets
        self.loss: Refused | None = None
        self._needs_token = needs_token
        self._may_cancel = True
        self._is_cancelling = False
        self.is_open = True

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        _permit.set(self)
        self.rights._add(self._review)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.rights._forget(self._review)
        task = self._task
        self._task = None
        self.is_open = False
        if self._is_cancelling and task is not None and not task.uncancel() and self.loss is not None:
            raise self.loss from None
        if error is not None:
            self.rights.note(error)

    def stop_cancelling(self) -> None:
        """Leave the task alone from now on, because its answer has begun. A stream looks at ``loss`` by itself."""
        self._may_cancel = False

    def _review(self) -> None:
        if self.loss is not None:
            return
        try:
            if self._needs_token:
                self.rights.check_valid()
            for act, target in self.needs:
                self.rights.decide(act, target)
        except Refused as error:
            self._lose(error)

    def _lose(self, error: Refused) -> None:
        if self.loss is not None:  # looking at the token has caused a review of its own
            return
        self.loss = error
        # The running task has just looked at the token itself, and is about to get the error.
        if self._may_cancel and self._task is not None and self._task is not asyncio.current_task():
            self._is_cancelling = self._task.cancel()


async def with_changes(rights: ClientRights, items: AsyncIterator[T]) -> AsyncGenerator[T | None]:
    """Yield the items of a generator, and None between them whenever the rights may have changed. Closes it."""
    news = asyncio.Event()
    has_changed = False

    def note_change() -> None:
        nonlocal has_changed
        has_changed = True
        news.set()

    following = None
    stop = rights.listen(note_change)
    try:
        while True:
            following = asyncio.ensure_future(anext(items, None))
            following.add_done_callback(lambda _: news.set())
            while has_changed or not following.done():
                if has_changed:
                    has_changed = False
                    yield None
                else:
                    await news.wait()
                    news.clear()
            if (item := following.result()) is None:
                return
            yield item
    finally:
        stop()
        if following is not None:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)
        await cast("AsyncGenerator[T]", items).aclose()


class ValidTokens:
    """The tokens of the gateway's machine, and the callers that must learn when theirs ends."""

    def __init__(self, network: AgentNetwork, tokens: Tokens, tasks: Tasks) -> None:
        self._network = network
        self._tokens = tokens
        self._tasks = tasks
        self._known: Mapping[bytes, Token] = {}
        self._revoked: dict[bytes, Token] = {}
        self._watched: dict[Caller, None] = {}
        self._looking: asyncio.TimerHandle | None = None

    def known(self) -> Mapping[bytes, Token]:
        """The tokens in the file, by their digests. Raises ``KeystoreError``."""
        known = self._tokens.known()
        if known is not self._known:
            gone = {digest: token for digest, token in self._known.items() if digest not in known}
            self._known, self._revoked = known, dict([*self._revoked.items(), *gone.items()][-MAX_REVOKED:])
        return known

    def caller(self, text: str, door: Frontend, address: str = "") -> Caller:
        """The owner of a token, which may come from a file with a line end. Raises ``NotLetIn``, ``KeystoreError``."""
        text = text.strip()
        digest = hashlib.sha256(text.encode(errors="surrogateescape")).digest()
        token = self.known().get(digest)
        if token is not None and now_ms() < token.expires_ms:
            return Caller(self._network, door, self, token)
        address = address or "an unknown address"
        if (token := token or self._revoked.get(digest)) is not None:
            who = f"token {token.name}"
            what = f"enter from {address}"
            rule = _why_invalid(token)
        else:
            who = address
            what = "enter"
            rule = "the token is wrong" if text else "there is no token"
        with suppress(NetworkError):  # the network was left
            self._network.note_refusal(door, "token", who, what, rule)
        problem = "this token is not valid, or not any more" if text else "this needs a token"
        error = NotLetIn(f"{problem}: {HOW_TO_GET_IN}")
        _noted.add(error)
        raise error

    def watch(self, caller: Caller) -> dict[Caller, None]:
        """Look at a caller's token each ``LOOK_S``, until the caller removes itself from the result."""
        self._watched[caller] = None
        if self._looking is None:
            self._looking = asyncio.get_running_loop().call_later(LOOK_S, self._begin_look)
        return self._watched

    def _begin_look(self) -> None:
        """The next look is planned first, so that a failure does not end them."""
        self._looking = None
        if self._watched and self._network.is_joined:
            self._looking = asyncio.get_running_loop().call_later(LOOK_S, self._begin_look)
            self._tasks.spawn(self._look(), "checking tokens")

    async def _look(self) -> None:
        try:
            known = self.known()
        except KeystoreError:  # nobody gets in either, and is told why
            known = {}
        at_ms = now_ms()
        for caller in list(self._watched):
            caller.compare(known, at_ms)

    def close(self) -> None:
        """Stop looking, because the gateway stops."""
        if self._looking is not None:
            self._looking.cancel()
