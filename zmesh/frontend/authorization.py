"""Authorization for all frontends: HTTP, WebSocket, ZeroMQ, MCP, A2A and the commands of ``zmesh``.

A frontend handles a request like this::

    rights = validator.caller(bearer_token, Frontend.HTTP)  # raises Unauthenticated
    with AuthorizedRequest(rights):
        rights.check("read", key)  # raises Refused
        ...

The ``AuthorizedRequest`` remembers each check, repeats it when the policy or the token changes, and interrupts the
request if it fails. Whatever outlives a request, such as a subscription to a group, uses ``rights.listen`` instead.

Renewing a token gives it a new *secret* under the same name. Each secret is a ``Token`` object, which is looked up by
the secret's hash, its *digest*. All secrets of one token have the same ``identity``.

``zmesh mcp`` imports this module before the rest of zmesh is loaded, so avoid slow imports here.
"""

from __future__ import annotations

import asyncio
import enum
import hashlib
import shlex
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self, cast
from weakref import WeakSet

import zmesh.security
from zmesh.base.model import now_ms
from zmesh.errors import KeystoreError, NetworkError, Refused
from zmesh.frontend.errors import Unauthenticated

if TYPE_CHECKING:
    from zmesh import AgentNetwork
    from zmesh.base.process.tasks import Tasks
    from zmesh.frontend.token_expiry import ExpiryMonitor
    from zmesh.security.tokens import Token, Tokens

# The tokens of clients with open requests or subscriptions are checked again at this interval.
TOKEN_POLL_S: Final = 1.0
# This many revoked tokens are remembered, so that the audit log can name them.
MAX_REVOKED: Final = 1000
# These two values of ``Act`` allow a client to receive events. Watching is the narrower right: it does not allow
# joining a queue group, whose members take events away from each other.
SUBSCRIBE: Final = "subscribe to"
WATCH: Final = "watch"
NODE_RULE: Final = "the rights of the gateway's machine"
TOKEN_ADVICE: Final = "run 'zmesh token' on the gateway's machine, and send 'Authorization: Bearer TOKEN'"
KEY_ADVICE: Final = "run 'zmesh token NAME --curve' on the gateway's machine, and use the keys that it prints"

Listener = Callable[[], None]

_current_request: ContextVar[AuthorizedRequest | None] = ContextVar("request", default=None)
# These refusals have been recorded, and must not be counted again.
_recorded: WeakSet[BaseException] = WeakSet()


class Frontend(enum.StrEnum):
    """The APIs through which clients reach the mesh. The values are labels of metrics, and appear in the audit log."""

    HTTP = "http"
    WEBSOCKET = "websocket"
    MCP = "mcp"
    A2A = "a2a"
    ZEROMQ = "zeromq"
    COMMAND = "command"


class ClientRights:
    """Decides what one client may do.

    This base class represents a local user without a token, who has the same rights as the node. It checks only
    subscriptions, because the node checks all other actions. The subclass ``Caller`` adds the restrictions of a token.

    Three methods check an action:

    - ``may`` returns True or False and records nothing, so use it to filter lists.
    - ``decide`` raises ``Refused`` if the action is forbidden, and records the refusal.
    - ``check`` calls ``decide`` now, and again whenever the rights change during the current request.

    In all three methods, ``act`` is an ``Act`` or its string value, such as "subscribe to". Depending on ``act``,
    ``target`` is a capability, a group, a key, or the id of the agent that receives a message.
    """

    def __init__(self, network: AgentNetwork, frontend: Frontend) -> None:
        self.network = network
        self.frontend = frontend
        self._listeners: dict[Listener, None] = {}
        self._unsubscribe: Listener | None = None

    @property
    def name(self) -> str:
        """The name of the client's token, or "" if the client has no token."""
        return ""

    @property
    def owner(self) -> str:
        """The owner that is stored with the client's jobs, or "" if the client has no token."""
        return ""

    # -- checks --------------------------------------------------------------------------------------------------------

    def may(self, act: str, target: str | int) -> bool:
        """Return whether the action is allowed. Unlike ``decide``, this method does not record refusals."""
        return self._node_may(act, target)

    def _node_may(self, act: str, target: str | int) -> bool:
        """Return False for a subscription that the policy forbids to the gateway's node, and True for anything else.

        The node checks other actions itself, but checks a subscription only at the start. This method lets the gateway
        end a running subscription when a new policy forbids it.
        """
        # With None as the roles, ``allows_roles`` and ``check_roles`` check the node's own rights.
        return act not in (SUBSCRIBE, WATCH) or self.network.allows_roles(None, zmesh.security.Act(act), target)

    def decide(self, act: str, target: str | int) -> None:
        """Raise ``Refused`` if the action is forbidden.

        During a dry run of a policy (``zmesh policy observe``), violations of that policy are only counted.
        """
        if not self._node_may(act, target):
            try:
                self.network.check_roles(None, zmesh.security.Act(act), target)
            except Refused as error:
                self._record(error, cause="node", what=_described(act, target), rule=NODE_RULE)
                raise

    def check(self, act: str, target: str | int) -> None:
        """Call ``decide`` now, and again whenever the rights change during the current request."""
        self.decide(act, target)
        request = _current_request.get()
        if request is not None and request.rights is self and request.is_open:
            request.checks[act, target] = None

    def is_valid(self) -> bool:
        """Whether the token is still valid. This may read the token file."""
        return True

    def check_valid(self) -> None:
        """Raise ``Unauthenticated`` if the token is expired or revoked.

        A token can become invalid during any ``await``, so call this again right before acting for the client.
        """

    def record_refusal(self, error: BaseException | None) -> None:
        """Record the error that has ended a request, if it is a ``Refused`` that has not been recorded yet."""
        if isinstance(error, Refused) and error not in _recorded:
            self._record(error, cause="node", rule=NODE_RULE)

    def _record(self, error: Refused, cause: str, what: str = "", rule: str = "") -> Refused:
        """Count a refusal, and return its error for the caller to raise.

        ``cause`` says what has refused: the "token", its "limits", the "policy" for its roles, or the rights of the
        "node". If the client has a token and a ``rule`` is given, the audit log gets an entry too. That entry says
        ``what`` the client tried to do, and which ``rule`` forbids it.
        """
        _recorded.add(error)
        who = f"token {self.name}" if self.name and rule else ""
        with suppress(NetworkError):  # The node may have left the mesh.
            self.network.note_refusal(self.frontend, cause, who, what or str(error), rule)
        return error

    # -- changes of the rights -----------------------------------------------------------------------------------------

    def listen(self, listener: Listener) -> Listener:
        """Call ``listener`` whenever these rights may have changed. Returns a function that unsubscribes."""
        self._add_listener(listener)
        return partial(self._remove_listener, listener)

    def _add_listener(self, listener: Listener) -> None:
        if self._unsubscribe is None:
            self._unsubscribe = self._subscribe()
        self._listeners[listener] = None

    def _subscribe(self) -> Listener:
        """Start watching what can change these rights. Returns a function that stops watching."""
        return self.network.on_policy_change(self._notify_listeners)

    def _remove_listener(self, listener: Listener) -> None:
        self._listeners.pop(listener, None)
        if not self._listeners and self._unsubscribe is not None:
            self._unsubscribe()
            self._unsubscribe = None

    def _notify_listeners(self) -> None:
        for listener in list(self._listeners):
            if listener in self._listeners:
                with suppress(NetworkError):  # The node may have left the mesh.
                    listener()


class Caller(ClientRights):
    """The rights of a client with a valid token.

    An action is allowed only if three things allow it: the token's own limits (``zmesh token --may``), the policy for
    the token's roles, and the rights of the gateway's node.
    """

    def __init__(self, network: AgentNetwork, frontend: Frontend, tokens: TokenValidator, token: Token) -> None:
        super().__init__(network, frontend)
        self._validator = tokens
        self._token = token
        # This caches the result of the last token check.
        self._is_valid = True
        self._limits = token.limits()
        # If this is set, the caller switches to a newer secret when its own expires. See ``across_renewals``.
        self.follows_renewals = False

    @property
    def name(self) -> str:
        return self._token.name

    @property
    def owner(self) -> str:
        return self._token.owner

    @property
    def digest(self) -> bytes:
        """The digest of the caller's secret."""
        return self._token.digest

    @property
    def expires_ms(self) -> int:
        """When the token expires."""
        return self._token.expires_ms

    def copy(self) -> Caller:
        """Return a caller with the same token, for work that outlasts the request."""
        return Caller(self.network, self.frontend, self._validator, self._token)

    def across_renewals(self) -> Caller:
        """Return a caller that stays valid while any secret of this token does, for an agent that its clients share.

        Never authorize a client with the result, because that client's own secret may have expired.
        """
        caller = self.copy()
        caller.follows_renewals = True
        return caller

    def has_same_token(self, other: Caller) -> bool:
        """Whether both callers use the same token, before or after a renewal. Different tokens can share a name."""
        return self._token.identity == other._token.identity

    # -- checks --------------------------------------------------------------------------------------------------------

    def may(self, act: str, target: str | int) -> bool:
        roles = self._token.roles
        return (
            self._is_within_limits(act, target)
            and (not roles or self.network.allows_roles(roles, zmesh.security.Act(act), target))
            and self._node_may(act, target)
        )

    def decide(self, act: str, target: str | int) -> None:
        if self._limits is not None and not self._is_within_limits(act, target):
            what = _described(act, target)
            text = (
                f"the token {self.name!r} does not allow you to {what}: create one with {_missing_right(act, target)}"
            )
            raise self._record(Refused(text), cause="limits", what=what, rule="the limits of the token")
        roles = self._token.roles
        if roles:
            try:
                self.network.check_roles(roles, zmesh.security.Act(act), target, who=f"token {self.name}")
            except Refused as error:
                # ``check_roles`` has already written this refusal to the audit log.
                self._record(error, cause="policy")
                raise
        if act in (SUBSCRIBE, WATCH):
            super().decide(act, target)

    def _is_within_limits(self, act: str, target: str | int) -> bool:
        """Whether the token's own limits (``zmesh token --may``) allow the action."""
        limits = self._limits
        if limits is None:
            return True
        # The limits have the form of a policy whose rules apply to everybody, so any actor will do.
        everybody = limits.actor("", ())
        if isinstance(target, str):
            return limits.find(everybody, zmesh.security.Act(act), target) is not None
        # The target is an agent's id. The token needs the right to send to everyone, or to ask one of that agent's
        # capabilities.
        if limits.find(everybody, zmesh.security.Act.SEND, "everyone") is not None:
            return True
        agent = self.network.registry.agent(target)
        capabilities = agent.capabilities if agent is not None else ()
        return any(
            limits.find(everybody, zmesh.security.Act.ASK, capability) is not None for capability in capabilities
        )

    # -- the token's validity ------------------------------------------------------------------------------------------

    def is_valid(self) -> bool:
        try:
            known = self._validator.known()
        except KeystoreError:
            known = {}
        token = self._token
        at_ms = now_ms()
        # ``known`` has the same objects until the file is read again, so comparing by identity is a cheap test.
        if self._is_valid and known.get(token.digest) is token and at_ms < token.expires_ms:
            return True
        self.refresh(known, at_ms)
        return self._is_valid

    def refresh(self, known: Mapping[bytes, Token], at_ms: int) -> None:
        """Reload the caller's token from ``known``. Notify the listeners if the token has changed or become invalid."""
        token = known.get(self._token.digest)
        if self.follows_renewals and (token is None or at_ms >= token.expires_ms):
            token = self._other_valid_secret(known, at_ms)
        if token is None or at_ms >= token.expires_ms:
            self._invalidate()
        elif token is not self._token or not self._is_valid:
            self._switch_to(token)
            # ``_switch_to`` keeps the old object if the new one is equal, but ``is_valid`` needs the current object.
            self._token = token

    def renew(self, other: Caller) -> None:
        """Switch to the token of ``other``. All open requests are checked again."""
        self._switch_to(other._token)

    def _switch_to(self, token: Token) -> None:
        if self._is_valid and token == self._token:
            return
        self._is_valid = True
        self._token = token
        self._limits = token.limits()
        self._notify_listeners()

    def _invalidate(self) -> None:
        if self._is_valid:
            self._is_valid = False
            self._notify_listeners()

    def _other_valid_secret(self, known: Mapping[bytes, Token], at_ms: int) -> Token | None:
        """Return an unexpired secret of this caller's token, or None if there is none."""
        for secret in known.values():
            if at_ms < secret.expires_ms and secret.identity == self._token.identity:
                return secret
        return None

    def check_valid(self) -> None:
        if not self.is_valid():
            error = Unauthenticated(f"the token {self.name!r} is not valid any more: {_advice(self.frontend)}")
            raise self._record(error, cause="token", what="go on", rule=_why_invalid(self._token))

    def _subscribe(self) -> Listener:
        stop = super()._subscribe()
        self._validator.watch(self)

        def stop_both() -> None:
            stop()
            del self._validator.watched[self]

        return stop_both


class AuthorizedRequest:
    """A context manager that aborts a request when the client loses the right to make it.

    A streaming request can last for hours, so one check at its start is not enough. The request's checks are repeated
    whenever the policy or the token changes. If a check fails, the request's task is cancelled, and the ``with`` block
    raises ``Refused``.

    Suppose that the token is revoked while the request waits for a reply:

    1. The ``TokenValidator`` polls the token file, and calls ``Caller.refresh``, which notifies the caller's listeners.
    2. One of them is ``_recheck``. Its check fails, so ``_abort`` stores the ``refusal``, and cancels the task.
    3. The ``CancelledError`` reaches ``__exit__``, which raises the refusal instead, as ``asyncio.timeout`` raises
       ``TimeoutError``.
    """

    __slots__ = (
        "_has_cancelled_task",
        "_may_cancel",
        "_needs_token",
        "_task",
        "checks",
        "is_open",
        "refusal",
        "rights",
    )

    def __init__(self, rights: ClientRights, *, needs_token: bool = True) -> None:
        """Prepare one request of the client with these rights.

        With ``needs_token=False``, the request keeps running even if its token expires or is revoked. The frontend must
        then withhold the results until the client has a valid token.
        """
        self.rights = rights
        # These (action, target) pairs are authorized again whenever the client's rights change.
        self.checks: dict[tuple[str, str | int], None] = {}
        self.refusal: Refused | None = None
        self._needs_token = needs_token
        self._may_cancel = True
        self._has_cancelled_task = False
        self.is_open = True

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        _current_request.set(self)
        self.rights._add_listener(self._recheck)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.rights._remove_listener(self._recheck)
        task = self._task
        self._task = None
        self.is_open = False
        # Turn our own cancellation into ``Refused``, unless something else has cancelled the task too.
        if self._has_cancelled_task and task is not None:
            other_cancellations = task.uncancel()
            if not other_cancellations and self.refusal is not None:
                raise self.refusal from None
        if error is not None:
            self.rights.record_refusal(error)

    def stop_cancelling(self) -> None:
        """Keep the request's task running even if the client loses its rights. Call this once the response has begun.

        From then on, a streaming response must check ``refusal`` itself, and end if it is set.
        """
        self._may_cancel = False

    def _recheck(self) -> None:
        if self.refusal is not None:
            return
        try:
            if self._needs_token:
                self.rights.check_valid()
            for act, target in self.checks:
                self.rights.decide(act, target)
        except Refused as error:
            self._abort(error)

    def _abort(self, error: Refused) -> None:
        # If ``check_valid`` was the first to find the token invalid, it has notified the listeners before raising. A
        # nested ``_recheck`` has then aborted the request already.
        if self.refusal is not None:
            return
        self.refusal = error
        # If the request's own task has detected the invalid token, do not cancel the task: it raises the error itself.
        if self._may_cancel and self._task is not None and self._task is not asyncio.current_task():
            self._has_cancelled_task = self._task.cancel()


class TokenValidator:
    """Authenticates tokens, and notifies each ``Caller`` when its token expires or is revoked.

    Tokens are stored in a file on the gateway's machine, and ``zmesh token`` can change that file at any time. Requests
    check the file before each action. A waiting subscriber performs no actions, so this class also polls the file.
    """

    def __init__(self, network: AgentNetwork, tokens: Tokens, tasks: Tasks, expiry: ExpiryMonitor) -> None:
        self._network = network
        self._expiry = expiry
        self._tokens = tokens
        self._tasks = tasks
        self._known: Mapping[bytes, Token] = {}
        # These tokens have disappeared from the file. They are kept so that the audit log can name them.
        self._revoked: dict[bytes, Token] = {}
        # These callers have open requests or subscriptions, so their tokens are polled.
        self.watched: dict[Caller, None] = {}
        self._poll_timer: asyncio.TimerHandle | None = None

    def known(self) -> Mapping[bytes, Token]:
        """Return the tokens in the token file, keyed by digest. Raises ``KeystoreError``."""
        known = self._tokens.known()
        if known is not self._known:
            gone = {digest: token for digest, token in self._known.items() if digest not in known}
            revoked = [*self._revoked.items(), *gone.items()]
            self._revoked = dict(revoked[-MAX_REVOKED:])
            self._known = known
        return known

    def caller(self, text: str, frontend: Frontend, address: str = "") -> Caller:
        """Authenticate a bearer token, ignoring outer whitespace. Raises ``Unauthenticated``, ``KeystoreError``."""
        text = text.strip()
        digest = hashlib.sha256(text.encode(errors="surrogateescape")).digest()
        return self._authenticate(digest if text else b"", frontend, address)

    def key_owner(self, public_key: bytes, address: str) -> Caller:
        """Authenticate a Z85-encoded CURVE public key. Raises ``Unauthenticated``, ``KeystoreError``."""
        # A CURVE token is listed under its public key, which takes the place of the digest.
        return self._authenticate(public_key, Frontend.ZEROMQ, address)

    def _authenticate(self, digest: bytes, frontend: Frontend, address: str) -> Caller:
        """Return the caller for a digest, which is empty if no token was sent. A refusal is recorded and raised."""
        token = self.known().get(digest)
        if token is not None:
            self._expiry.note_use(digest)
            if now_ms() < token.expires_ms:
                return Caller(self._network, frontend, self, token)

        origin = address or "an unknown address"
        if token is not None:
            problem = f"this token is not valid: {token.name!r} has expired"
            if token.is_expired_by_restore:
                problem += ", because its machine was restored from a backup"
            advice = f"use its latest secret, or run 'zmesh renew-token {token.name}' on the gateway's machine"
            self._expiry.log_refusal(token, origin, advice)
        else:
            problem = "this token is not valid: it is unknown, expired or revoked" if digest else "a token is required"
            advice = _advice(frontend)
        self._audit_failed_login(token or self._revoked.get(digest), digest, frontend, origin)
        error = Unauthenticated(f"{problem}: {advice}")
        _recorded.add(error)
        raise error

    def _audit_failed_login(self, token: Token | None, digest: bytes, frontend: Frontend, address: str) -> None:
        """Record a refusal under the name of an expired or revoked ``token``, or else under the client's address."""
        if token is not None:
            who = f"token {token.name}"
            what = f"enter from {address}"
            rule = _why_invalid(token)
        else:
            who = address
            what = "enter"
            rule = "the token is wrong" if digest else "there is no token"
        with suppress(NetworkError):  # The node may have left the mesh.
            self._network.note_refusal(frontend, "token", who, what, rule)

    # -- polling the token file ----------------------------------------------------------------------------------------

    def watch(self, caller: Caller) -> None:
        """Recheck the token of ``caller`` periodically, for as long as it stays in ``watched``."""
        self.watched[caller] = None
        if self._poll_timer is None:
            self._poll_timer = asyncio.get_running_loop().call_later(TOKEN_POLL_S, self._start_poll)

    def _start_poll(self) -> None:
        """Start checking the tokens. The next poll is scheduled first, so that a failure does not end the polling."""
        self._poll_timer = None
        if self.watched and self._network.is_joined:
            self._poll_timer = asyncio.get_running_loop().call_later(TOKEN_POLL_S, self._start_poll)
            self._tasks.spawn(self._poll_tokens(), "checking tokens")

    async def _poll_tokens(self) -> None:
        try:
            known = self.known()
        except KeystoreError:
            # The token file is unreadable, so treat all tokens as invalid. New requests will report the error.
            known = {}
        at_ms = now_ms()
        for caller in list(self.watched):
            caller.refresh(known, at_ms)
            if not caller.follows_renewals and at_ms < caller.expires_ms:
                self._expiry.note_use(caller.digest)

    def close(self) -> None:
        """Stop polling the token file."""
        self._expiry.close()
        if self._poll_timer is not None:
            self._poll_timer.cancel()


async def with_rights_changes[T](rights: ClientRights, items: AsyncIterator[T]) -> AsyncGenerator[T | None]:
    """Yield each item of the generator ``items``, and close the generator at the end.

    Between items, yield None whenever the client's rights may have changed.
    """
    wakeup = asyncio.Event()
    has_changed = False

    def on_change() -> None:
        nonlocal has_changed
        has_changed = True
        wakeup.set()

    next_item = None
    stop = rights.listen(on_change)
    try:
        while True:
            # Unsupervised: its result is read below.
            next_item = asyncio.ensure_future(anext(items, None))
            next_item.add_done_callback(lambda _: wakeup.set())
            while has_changed or not next_item.done():
                if has_changed:
                    has_changed = False
                    yield None
                else:
                    await wakeup.wait()
                    wakeup.clear()
            item = next_item.result()
            if item is None:
                return
            yield item
    finally:
        stop()
        if next_item is not None:
            next_item.cancel()
            await asyncio.gather(next_item, return_exceptions=True)
        await cast("AsyncGenerator[T]", items).aclose()


def act_to_join(queue: str | None) -> str:
    """Return the permission that a subscription needs: in this queue group, or in none."""
    return WATCH if queue is None else SUBSCRIBE


def _described(act: str, target: str | int) -> str:
    if isinstance(target, int):
        return f"{act} agent {target}"
    verb = SUBSCRIBE if act == WATCH else act
    return f"{verb} {target}"


def _missing_right(act: str, target: str | int) -> str:
    """Return the option of ``zmesh token`` that would allow an action."""
    if isinstance(target, int):
        return "--may 'ask CAPABILITY', for a capability of this agent"
    right = act if act == "administer" else f"{act} {target}"
    option = f"--may {shlex.quote(right)}"
    return f"{_missing_right(SUBSCRIBE, target)}, or the narrower {option}" if act == WATCH else option


def _advice(frontend: Frontend) -> str:
    return KEY_ADVICE if frontend is Frontend.ZEROMQ else TOKEN_ADVICE


def _why_invalid(token: Token) -> str:
    return "the token has expired" if now_ms() >= token.expires_ms else "the token was revoked"
