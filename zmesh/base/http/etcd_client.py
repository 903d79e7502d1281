"""A client of etcd 3 over its JSON gateway, for strong keys (``state/strong/etcd_store.py``) and for discovery.

``EtcdClient`` sends each request to one member of the cluster, and fails over to the next. The rest of the file maps
etcd's errors to those of zmesh, and defines etcd's messages.

In this file, a *member* is one server of the etcd cluster, and its *endpoint* is its URL. A *path*, such as
``/v3/kv/txn``, names an operation. An *attempt* sends a request to one member, and a *round* tries each member once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from math import ceil
from typing import Final, TypeVar

import aiohttp
import msgspec

from zmesh.base.backoff import Backoff
from zmesh.base.config import EtcdAddress
from zmesh.base.http.session import MAX_SHOWN, OK, HttpSession, reason_of, ssl_error_behind
from zmesh.base.limits import DefaultTimeout
from zmesh.base.process.loop import LoopThread, outcome
from zmesh.base.process.tasks import cancel_and_wait, sliding_timeout
from zmesh.base.system import keep_alive
from zmesh.errors import (
    ConfigurationError,
    LeaseGone,
    MessageTooLarge,
    MinorityPartition,
    NetworkError,
    PeerError,
    Refused,
    StoreFull,
    UsageError,
)

# -- requests to the members of the cluster ----------------------------------------------------------------------------

T = TypeVar("T")
# This maps each endpoint to the reason why its member was unusable at the last attempt.
Reasons = dict[str, "MemberUnavailable"]

# A member has this long to answer before the next one is asked. The time doubles after a round without an answer.
ATTEMPT_S: Final = 1.0
# If every member has timed out within the last ``OVERLOADED_S``, attempts get this many times as long. Otherwise, a
# slow cluster would spend its time on TLS handshakes that the client abandons, and a watch could never start.
OVERLOADED_FACTOR: Final = 4
OVERLOADED_S: Final = 30.0
# A login has this timeout, because a password check can take long on a busy machine.
LOGIN_S: Final = 30.0
# This backoff separates the rounds in which no member has answered.
RETRY: Final = Backoff(0.02, 0.5)
# If a stream has no data for this long, its member is checked.
QUIET_S: Final = 3.0
# This many requests for one path may run at once. Each may need a TLS handshake, and all handshakes must finish within
# ``ATTEMPT_S`` on a busy machine, because an attempt that times out discards its connection.
MAX_REQUESTS: Final = 32
# A request or response above this size may be slow only because of its size.
LARGE_BYTES: Final = 8192
# Large requests have their own concurrency limit, which bounds the bytes in flight.
MAX_LARGE_REQUESTS: Final = 4
# A large request may take this long, provided that its member answers other requests.
MAX_TRANSFER_S: Final = 120.0
# Requests fail once the cluster has had no leader for this long. Most elections are shorter.
ELECTION_S: Final = 3.0
# If no member has reported a missing leader for this long, the time without a leader is measured from zero again.
LEADERLESS_RESET_S: Final = 30.0
# One request renews this many leases, which fit into the 512 bytes that etcd reads first.
RENEWED_AT_ONCE: Final = 16
# A watch sends nothing. Without these probes, a firewall may forget its connection, and it would wait for ever.
PROBES: Final = {"idle_s": 10, "interval_s": 5, "probes": 3}
NEVER: Final = float("-inf")
CANCELLED: Final = 1  # gRPC has this status code for a cancelled call.
DELETED: Final = "DELETE"  # The event for a deleted key has this type.
ERROR_LINE_PREFIX: Final = b'{"error":'
REQUIRE_LEADER: Final = {"Grpc-Metadata-hasleader": "true"}


def _enable_keepalive(response: aiohttp.ClientResponse) -> None:
    """Enable TCP keepalive, so that the system notices when the connection of a silent stream is gone."""
    if response.connection is None or response.connection.transport is None:
        return
    connection = response.connection.transport.get_extra_info("socket")
    if connection is not None:
        keep_alive(connection, **PROBES)


def _describe(reasons: Reasons) -> str:
    return "; ".join(map(str, reasons.values())) or "no etcd member is responding"


class _PathProgress:
    """When the requests for one path last made progress, on the event loop's clock."""

    def __init__(self) -> None:
        self.succeeded_at = NEVER
        self.large_transfer_advanced_at = NEVER


class _RequestTimer:
    """The timeout of one request, which first queues for a concurrency slot, and is then sent.

    A timeout that the user has chosen is a strict limit for both stages together. A ``DefaultTimeout``, which zmesh has
    chosen, should expire only if etcd makes no progress on the request's path. So it restarts:

    - in the queue, whenever another request succeeds or a large transfer advances.
    - afterwards, only when a large transfer advances. That adds at most ``MAX_TRANSFER_S``.
    """

    def __init__(self, timeout_s: float, attempt_s: float, progress: _PathProgress) -> None:
        self._timeout_s = timeout_s
        self._attempt_s = attempt_s
        self._progress = progress
        self._restarts = isinstance(timeout_s, DefaultTimeout)
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self.is_queued = True

    def remaining_s(self) -> float:
        """Return the time left. ``sliding_timeout`` asks again before it expires, so the deadline can move."""
        progress = self._progress
        if not self._restarts:
            restarted_at = NEVER
        elif self.is_queued:
            restarted_at = max(progress.succeeded_at, progress.large_transfer_advanced_at)
        else:
            restarted_at = min(progress.large_transfer_advanced_at, self._started_at + MAX_TRANSFER_S)
        left_s = max(self._started_at, restarted_at) + self._timeout_s - self._loop.time()
        # A queued request gives up when there is no time for a whole attempt, which would only waste a connection.
        return left_s - self._attempt_s if self.is_queued else left_s

    def leave_queue(self) -> None:
        """Begin the second stage, which counts from the last restart in the queue."""
        if self._restarts:
            progress = self._progress
            self._started_at = max(self._started_at, progress.succeeded_at, progress.large_transfer_advanced_at)
        self.is_queued = False


class EtcdClient:
    """Sends requests to the members of an etcd cluster, and fails over until one answers or the time is over.

    The client stays with one member until a request fails there, and then moves to the next. After a round in which no
    member has answered, it backs off and doubles the timeout of each attempt. A request may therefore take effect more
    than once. The header ``hasleader`` makes a member without a leader fail at once, because another member may have
    one.

    A request passes through three methods: ``ask_for_bytes`` limits concurrency and the total time,
    ``_ask_with_failover`` chooses the members, and ``_ask_one`` makes one attempt.
    """

    def __init__(
        self, address: EtcdAddress, clock: Callable[[], float], if_silent: str = "", least_wait_s: float = 0.0
    ) -> None:
        """Create the client without connecting.

        ``if_silent`` is appended to the errors of requests that may have taken effect. ``least_wait_s`` is a lower
        limit for the usual timeout of an attempt, and for the wait for an election.
        """
        self._if_silent = if_silent
        self._least_wait_s = least_wait_s
        self._address = address
        self._clock = clock
        # ``_check_open`` uses this to reject calls from another thread or event loop.
        self._thread = LoopThread(asyncio.get_running_loop())
        self._endpoint_index = 0
        self._session = HttpSession(address.endpoints[0], address.tls)
        self._streams: dict[aiohttp.StreamReader, None] = {}
        # Once the client is closed, all calls raise this error.
        self._close_error: NetworkError | None = None

        # -- authentication
        # The token is None until the next login, and empty if the cluster has no users.
        self.token: str | None = None
        # These are the running logins, by endpoint.
        self._logins: dict[str, asyncio.Task[None]] = {}

        # -- the health of the cluster
        # The flag is set from a failed request until the next successful one.
        self.is_failing = False
        self._leaderless_since = NEVER
        self._last_leaderless_report_at = NEVER
        self._member_answered_at: dict[str, float] = {}
        self._member_timed_out_at = dict.fromkeys(address.endpoints, NEVER)

        # -- concurrency limits
        # Each path has its own slots, so that the renewal of a lease never waits behind a burst of transactions.
        self._slots = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, MAX_REQUESTS))
        self._large_slots = asyncio.Semaphore(MAX_LARGE_REQUESTS)
        self._progress = defaultdict[str, _PathProgress](_PathProgress)

    # -- the current member --------------------------------------------------------------------------------------------

    @property
    def endpoint(self) -> str:
        """The member to ask now. Raises the error of ``close``."""
        self._check_open()
        return self._address.endpoints[self._endpoint_index % len(self._address.endpoints)]

    @property
    def _attempt_s(self) -> float:
        is_overloaded = self._clock() - min(self._member_timed_out_at.values()) < OVERLOADED_S
        factor = OVERLOADED_FACTOR if is_overloaded else 1
        return max(factor * ATTEMPT_S, self._least_wait_s)

    def give_up(self, endpoint: str) -> None:
        """Switch to the next member, unless another request has already done so."""
        self.is_failing = True
        if endpoint == self._address.endpoints[self._endpoint_index % len(self._address.endpoints)]:
            self._endpoint_index += 1

    # -- requests ------------------------------------------------------------------------------------------------------

    async def ask(self, path: str, request: msgspec.Struct, kind: type[T], timeout_s: float) -> T:
        """Send a request, and return the answer of any member. Raises ``MinorityPartition`` if none answers in time.

        Raises ``LeaseGone``, and other kinds of ``NetworkError`` for requests that every member refuses.
        """
        return decode(await self.ask_for_bytes(path, encode(request), timeout_s), kind)

    async def ask_for_bytes(self, path: str, request: bytes, timeout_s: float) -> bytes:
        """Like ``ask``, with JSON for the request and the response. ``_RequestTimer`` explains the timeout."""
        self._check_open()
        # The timeout cancels ``_ask_with_failover``, which therefore cannot return these reasons, and fills them in.
        reasons: Reasons = {}
        attempt_s = min(self._attempt_s, timeout_s / 2)
        timer = _RequestTimer(timeout_s, attempt_s, self._progress[path])
        slots = self._large_slots if len(request) > LARGE_BYTES else self._slots[path]
        try:
            async with sliding_timeout(timer.remaining_s), slots:
                timer.leave_queue()
                return await self._ask_with_failover(path, request, attempt_s, reasons)
        except TimeoutError:
            if timer.is_queued and not self.is_failing:
                raise self._unanswered("etcd is busy with earlier requests of this node") from None
            self.is_failing = True
            raise self._unanswered(f"etcd did not answer in time: {_describe(reasons)}") from None

    def _unanswered(self, reason: str) -> MinorityPartition:
        return MinorityPartition.with_ending(reason, self._if_silent)

    async def _ask_with_failover(self, path: str, request: bytes, attempt_s: float, reasons: Reasons) -> bytes:
        """Try the members in turn until one answers, and record in ``reasons`` why the others have failed."""
        round_number = 1
        # ``Backoff`` only does the doubling here: its ``pause_s`` is used as the timeout of a round's attempts.
        doubling_timeout = Backoff(attempt_s)
        while True:
            for _ in self._address.endpoints:
                # All requests share the current member, which ``give_up`` advances.
                endpoint = self.endpoint
                try:
                    return await self._ask_one(endpoint, path, request, doubling_timeout.pause_s(round_number))
                except LeaseGone:
                    raise LeaseGone(is_repeated=bool(reasons)) from None
                except MemberUnavailable as error:
                    reasons[endpoint] = error
                self.give_up(endpoint)
            self.check_usable(reasons)
            self._check_leader(reasons)
            await asyncio.sleep(RETRY.pause_s(round_number))
            round_number += 1

    def check_usable(self, reasons: Reasons) -> None:
        """If every member has a permanent fault, such as a wrong TLS setup, raise the first one's error."""
        unusable = [reason.error for reason in reasons.values() if isinstance(reason, MemberUnusable)]
        if len(unusable) == len(self._address.endpoints):
            raise unusable[0]

    def _check_leader(self, reasons: Reasons) -> None:
        """Raise ``MinorityPartition`` if the cluster has had no leader for longer than an election."""
        if not any(isinstance(reason, Leaderless) for reason in reasons.values()):
            return
        now = self._clock()
        # A successful request also ends an outage, by setting the time of the last report to ``NEVER``.
        is_new_outage = now - self._last_leaderless_report_at > LEADERLESS_RESET_S
        if is_new_outage:
            self._leaderless_since = now
        self._last_leaderless_report_at = now
        if now - self._leaderless_since > max(ELECTION_S, self._least_wait_s):
            raise self._unanswered(
                f"etcd has had no leader for a long time: start its missing members ({_describe(reasons)})"
            )

    async def _ask_one(self, endpoint: str, path: str, request: bytes, timeout_s: float) -> bytes:
        """Make one attempt with one member. Raises ``MemberUnavailable`` if another member should be tried.

        A large transfer may be slow only because of its size, so its deadline is postponed: for a large request while
        the member answers small ones, and for a large response while its bytes arrive.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s

        def postpone() -> None:
            nonlocal deadline
            self._progress[path].large_transfer_advanced_at = loop.time()
            deadline = loop.time() + max(timeout_s, QUIET_S)

        liveness_checks = None
        if len(request) > LARGE_BYTES:
            # Unsupervised: if the checks fail, the request times out.
            liveness_checks = asyncio.create_task(self._postpone_while_alive(endpoint, postpone))
        body = bytearray()
        try:
            async with sliding_timeout(lambda: deadline - loop.time()):
                token = await self._token_from(endpoint)
                async with await self.post(endpoint, path, request, token) as response:
                    async for chunk in response.content.iter_any():
                        body += chunk
                        if len(body) > LARGE_BYTES:
                            postpone()
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._unavailable(endpoint, error) from None
        except RuntimeError:
            self._check_open()  # aiohttp raises this for the rest of an answer if ``close`` has closed the connection.
            raise
        finally:
            if liveness_checks is not None:
                await cancel_and_wait([liveness_checks])

        data = bytes(body)
        self._member_answered_at[endpoint] = self._clock()
        # The answer to a stream of requests has status 200 even if it fails. The failure is then in its last line.
        _, _, last_line = data.rstrip().rpartition(b"\n")
        if response.status != OK or last_line.startswith(ERROR_LINE_PREFIX):
            raise self._handle_token_failure(failure_of(endpoint, last_line), token)
        self._last_leaderless_report_at = NEVER
        self.is_failing = False
        self._progress[path].succeeded_at = loop.time()
        return data

    async def _postpone_while_alive(self, endpoint: str, postpone: Callable[[], None]) -> None:
        """Call ``postpone`` whenever a member answers a check. The progress of an upload cannot be seen directly."""
        until = self._clock() + MAX_TRANSFER_S
        while self._close_error is None and self._clock() < until:
            await asyncio.sleep(ATTEMPT_S / 4)
            with suppress(MemberUnavailable):
                await self._check_alive(endpoint, ATTEMPT_S / 4)
                postpone()

    async def _check_alive(self, endpoint: str, recent_s: float = QUIET_S) -> None:
        """Raise ``MemberUnavailable`` unless the member answered recently, or answers now."""
        if self._clock() - self._member_answered_at.get(endpoint, 0.0) <= recent_s:
            return
        try:
            await self._ask_one(endpoint, "/v3/kv/range", encode(RangeRequest(b"\0", keys_only=True)), self._attempt_s)
        except NetworkError:
            return  # A refusal shows that the member is alive.

    async def ask_once(self, path: str, timeout_s: float) -> bytes:
        """Ask the current member once, for optional information. A failure returns b"", and causes no failover."""
        endpoint = self.endpoint
        with suppress(aiohttp.ClientError, OSError, MemberUnavailable, NetworkError):
            async with asyncio.timeout(timeout_s):
                async with await self.post(endpoint, path, b"{}", await self._token_from(endpoint)) as response:
                    return await response.read() if response.status == OK else b""
        return b""

    async def post(self, endpoint: str, path: str, request: bytes, token: str) -> aiohttp.ClientResponse:
        headers = REQUIRE_LEADER
        if token:
            headers = headers | {"Authorization": token}
        self._check_open()
        return await self._session.request("POST", endpoint + path, request, headers)

    def _unavailable(self, endpoint: str, error: Exception) -> MemberUnavailable:
        if isinstance(error, TimeoutError):
            self._member_timed_out_at[endpoint] = self._clock()
        refusal = self._session.tls_refusal(endpoint, error)
        if refusal is not None:
            return MemberUnusable(refusal)
        return _connection_failure(endpoint, error)

    # -- users ---------------------------------------------------------------------------------------------------------

    async def _token_from(self, endpoint: str) -> str:
        """Return the token for a request, and log in first if there is none.

        etcd takes long to check a password. Therefore each member gets one login at a time, and a login continues when
        the request that started it has timed out.
        """
        if not self._address.user:
            return ""
        while self.token is None:
            login = self._logins.get(endpoint)
            if login is None:
                # Unsupervised: each request that needs the login awaits it.
                login = self._logins[endpoint] = asyncio.create_task(self._log_in(endpoint), name="zmesh etcd login")
                login.add_done_callback(partial(self._login_ended, endpoint))
            # Like ``asyncio.shield``, this lets the login continue if the waiting task is cancelled.
            await outcome(login)
        return self.token

    async def _log_in(self, endpoint: str) -> None:
        try:
            async with asyncio.timeout(LOGIN_S):
                self.token = await self.authenticate(endpoint)
        except asyncio.CancelledError:
            # ``close`` has cancelled the login. The tasks that wait for it must fail, and not seem cancelled too.
            raise aiohttp.ClientConnectionError("closed") from None

    def _login_ended(self, endpoint: str, login: asyncio.Task[None]) -> None:
        del self._logins[endpoint]
        if not login.cancelled():
            # This marks the error as retrieved, since no task may be waiting for it.
            login.exception()

    async def authenticate(self, endpoint: str) -> str:
        request = encode(AuthenticateRequest(self._address.user, self._address.password))
        async with await self.post(endpoint, "/v3/auth/authenticate", request, "") as response:
            data = await response.read()
        if response.status == OK:
            return decode(data, AuthenticateResponse).token
        failure = failure_of(endpoint, data)
        if isinstance(failure, NoUsers):
            return ""
        raise failure

    def forget_token(self) -> None:
        """Make the next request log in again."""
        self.token = None

    def _handle_token_failure(self, failure: Exception, token: str) -> Exception:
        """Return the error to raise. A refused token is forgotten, and causes another attempt, with a new login."""
        if isinstance(failure, TokenRefused) and self._address.user:
            # Another request may have obtained a new token already.
            if token == self.token:
                self.forget_token()
            return MemberUnavailable(str(failure))
        return failure

    # -- leases --------------------------------------------------------------------------------------------------------

    async def grant_lease(self, ttl_s: float, timeout_s: float) -> LeaseGrantResponse:
        """Create a lease. etcd counts in whole seconds, and may grant more than requested.

        If the request takes effect twice, the second lease expires by itself.
        """
        return await self.ask("/v3/lease/grant", LeaseGrantRequest(ceil(ttl_s)), LeaseGrantResponse, timeout_s)

    async def renew_leases(self, leases: Sequence[int], timeout_s: float) -> list[int]:
        """Renew leases, and return those that still exist. A lease is left out only if etcd says that it has ended.

        Go's HTTP server drops the unread rest of a request once it begins to answer. The leases are therefore sent in
        small batches, and any lease that is missing from the answers is sent again on its own.
        """
        deadline = self._clock() + timeout_s
        ttls_s = dict[int, int]()
        for batch_size in (RENEWED_AT_ONCE, 1):
            unknown = [lease for lease in leases if lease not in ttls_s]
            parts = [unknown[start : start + batch_size] for start in range(0, len(unknown), batch_size)]
            asked = (self._renew(part, deadline - self._clock()) for part in parts)
            for answer in await asyncio.gather(*asked, return_exceptions=True):
                if isinstance(answer, BaseException):
                    raise answer
                ttls_s |= answer
        if any(lease not in ttls_s for lease in leases):
            raise MinorityPartition(
                "etcd omitted a lease from its keepalive response: check any proxies in front of it"
            )
        return [lease for lease in leases if ttls_s[lease] > 0]

    async def _renew(self, leases: Sequence[int], timeout_s: float) -> dict[int, int]:
        request = b"\n".join(encode(LeaseRequest(lease)) for lease in leases)
        reply = await self.ask_for_bytes("/v3/lease/keepalive", request, timeout_s)
        answers = [decode(line, LeaseKeepAliveLine).result for line in reply.splitlines() if line.strip()]
        return {answer.ID: answer.TTL for answer in answers}

    async def revoke_lease(self, lease: int, timeout_s: float) -> None:
        """End a lease, which may have expired already. etcd deletes its keys."""
        with suppress(LeaseGone):
            await self.ask("/v3/lease/revoke", LeaseRequest(lease), ResponseHeader, timeout_s)

    # -- streams -------------------------------------------------------------------------------------------------------

    async def stream(self, endpoint: str, path: str, request: msgspec.Struct) -> AsyncGenerator[bytes]:
        """Yield the lines of a member's stream. Raises ``MemberUnavailable`` when the stream breaks or ends."""
        partial_line = b""
        response = None
        try:
            async with self._slots[path], asyncio.timeout(self._attempt_s):
                if endpoint != self.endpoint:
                    raise MemberUnavailable(f"{endpoint} failed while this stream was waiting to be opened")
                token = await self._token_from(endpoint)
                response = await self.post(endpoint, path, encode(request), token)
            async with response:
                if response.status != OK:
                    raise self._handle_token_failure(failure_of(endpoint, await response.read()), token)
                self._streams[response.content] = None
                _enable_keepalive(response)
                while data := await self._read_more(endpoint, response.content):
                    *lines, partial_line = (partial_line + data).split(b"\n")
                    for line in lines:
                        yield line
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._unavailable(endpoint, error) from None
        finally:
            if response is not None:
                self._streams.pop(response.content, None)
        raise MemberUnavailable(f"{endpoint} closed a stream")

    async def changes(self, endpoint: str, create: WatchCreateRequest) -> AsyncGenerator[WatchResponse]:
        """Watch a range of keys. Raises ``RevisionGone`` if the first wanted revision is no longer stored.

        Also raises ``Refused`` if the token has expired: try once more after ``forget_token``.
        """
        async with aclosing(self.stream(endpoint, "/v3/watch", WatchRequest(create))) as lines:
            async for line in lines:
                watched = decode(line, WatchLine)
                if watched.result is None:
                    raise _translate_failure(endpoint, watched.error or EtcdFailure(message="nothing"))
                if watched.result.compact_revision:
                    raise RevisionGone(
                        "etcd has compacted the requested revisions, so the watch cannot resume from them"
                    )
                if watched.result.canceled:
                    raise _translate_failure(
                        endpoint, EtcdFailure(code=CANCELLED, message=watched.result.cancel_reason)
                    )
                yield watched.result

    async def _read_more(self, endpoint: str, content: aiohttp.StreamReader) -> bytes:
        while True:
            try:
                async with asyncio.timeout(QUIET_S):
                    return await content.readany()
            except TimeoutError:
                await self._check_alive(endpoint)

    # -- closing -------------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        self._thread.check()
        if self._close_error is not None:
            raise type(self._close_error)(*self._close_error.args)

    async def close(self, error: NetworkError) -> None:
        """Raise this error in all waiting and all future calls."""
        self._close_error = error
        # aiohttp closes the connections of streams, but would leave their readers waiting.
        for content in self._streams:
            content.set_exception(aiohttp.ClientConnectionError("closed"))
        logins = list(self._logins.values())
        await cancel_and_wait(logins)
        await self._session.close()


# -- errors ------------------------------------------------------------------------------------------------------------

# gRPC codes of failures that are temporary, or may not happen on another member: cancelled, unknown, deadline exceeded,
# resource exhausted, internal, unavailable.
TRANSIENT_CODES: Final = frozenset((1, 2, 4, 8, 13, 14))

SIZE_ADVICE: Final = "write less at once, or raise etcd's --max-request-bytes"
LOGIN_ADVICE: Final = "give all nodes etcd's current user name and password, as in etcd://USER:PASSWORD@HOST"

# Every member refuses these requests. The table maps the beginning of etcd's message to an error class and advice.
REFUSALS: Final[Mapping[str, tuple[type[NetworkError], str]]] = {
    "request is too large": (MessageTooLarge, SIZE_ADVICE),
    "grpc: received message larger than max": (MessageTooLarge, SIZE_ADVICE),
    "too many operations in txn request": (UsageError, "split the transaction, or raise etcd's --max-txn-ops"),
    "duplicate key given in txn request": (UsageError, "write each key at most once per transaction"),
    "permission denied": (
        Refused,
        "grant access to the role of the etcd user with 'etcdctl role grant-permission ROLE readwrite --prefix zmesh/'",
    ),
    "authentication failed, invalid user ID or password": (Refused, LOGIN_ADVICE),
    "user name not found": (Refused, LOGIN_ADVICE),
    "corrupt cluster": (
        PeerError,
        "etcd's members have inconsistent data: restore those listed by 'etcdctl alarm list'",
    ),
}
# These messages mean that the client must log in again.
TOKEN_MESSAGES: Final = ("invalid auth token", "revision of auth store is old", "user name is empty")
# etcd's JSON gateway is a gRPC client of its own member, and authenticates with the member's certificate.
GATEWAY_DISCONNECTED: Final = ("connection closed", "connection error", "all SubConns", "write tcp")


class MemberUnavailable(Exception):
    """A member did not answer. It may have carried out the request. Ask another member."""


class Leaderless(MemberUnavailable):
    """A member knows no leader: there is an election, or most members are down."""


class MemberUnusable(MemberUnavailable):
    """A member is unusable until somebody repairs it. If this is true of all members, the caller gets ``error``."""

    def __init__(self, error: NetworkError) -> None:
        super().__init__(str(error))
        self.error = error


class TokenRefused(Refused):
    """etcd rejected the token."""


class RevisionGone(PeerError):
    """etcd no longer stores that revision."""


class NoUsers(PeerError):
    """The cluster has no users, and issues no tokens."""


def _no_space(reply: str) -> StoreFull:
    """Return the error for a full etcd. The write that has raised etcd's alarm can still take effect."""
    error = StoreFull(f"{reply}: etcd is full: run etcdctl compact, etcdctl defrag and etcdctl alarm disarm")
    error.lacks_room = True
    return error


ERRORS_BY_MESSAGE: Final[Mapping[str, Callable[[str], Exception]]] = {
    "mvcc: database space exceeded": _no_space,
    "requested lease not found": lambda _: LeaseGone(),
    "mvcc: required revision has been compacted": RevisionGone,
    "authentication is not enabled": NoUsers,
    "no leader": Leaderless,
}


def failure_of(endpoint: str, data: bytes) -> Exception:
    """Return the exception for the body of a failed response, which may come from etcd or from a proxy."""
    try:
        return _translate_failure(endpoint, _decode_failure(data))
    except PeerError:  # The answer came from a proxy or another server.
        text = data[:MAX_SHOWN].decode(errors="replace").strip()
    if "HTTP request to an HTTPS server" in text:
        return MemberUnusable(ConfigurationError(f"{endpoint} uses TLS: write etcds:// instead of etcd://"))
    if text.startswith("CommonName of client"):
        advice = "use a client certificate without a common name (CN), and log in with etcds://USER:PASSWORD@HOST"
        return MemberUnusable(Refused(f"{endpoint} does not identify users of its JSON API by certificate: {advice}"))
    if text == "404 page not found":  # Go's HTTP servers answer with this text.
        advice = "zmesh needs etcd 3.4 or newer, with --enable-grpc-gateway"
        return MemberUnusable(ConfigurationError(f"{endpoint} has no JSON gateway: {advice}"))
    return MemberUnavailable(f"{endpoint} says: {text}")


def _decode_failure(data: bytes) -> EtcdFailure:
    """Read the failure from an answer. In answers to a stream of requests it is one level deeper.

    Raises ``PeerError``.
    """
    reply = decode(data, Failed)
    return reply.error if isinstance(reply.error, EtcdFailure) else decode(data, EtcdFailure)


def _translate_failure(endpoint: str, failure: EtcdFailure) -> Exception:
    """The error for the caller, or ``MemberUnavailable`` if another member may answer."""
    _, _, text = failure.message.rpartition("etcdserver: ")
    reply = f"{endpoint} says: {text}"
    for beginning, (kind, advice) in REFUSALS.items():
        if text.startswith(beginning):
            return kind(f"{reply}: {advice}")
    if text in TOKEN_MESSAGES:
        return TokenRefused(f"{reply}: {LOGIN_ADVICE}")
    if text in ERRORS_BY_MESSAGE:
        return ERRORS_BY_MESSAGE[text](reply)
    if endpoint.startswith("https:") and text.startswith(GATEWAY_DISCONNECTED):
        reply += " (with --client-cert-auth, etcd's own certificate must also allow client authentication)"
    code = failure.grpc_code or failure.code
    if code in TRANSIENT_CODES:
        return MemberUnavailable(reply)
    return PeerError(reply)


def _connection_failure(endpoint: str, error: Exception) -> MemberUnavailable:
    if ssl_error_behind(error) is not None:
        advice = "use etcd:// if etcd runs without TLS, or add ?cert=FILE&key=FILE if it requires a client certificate"
        return MemberUnusable(Refused(f"the TLS handshake with {endpoint} failed ({reason_of(error)}): {advice}"))
    if isinstance(error, aiohttp.ServerDisconnectedError) or isinstance(error.__cause__, ConnectionResetError):
        advice = "use etcds:// if it uses TLS, and etcd:// if not"
        # A reset can overtake the TLS alert that explains it.
        if endpoint.startswith("https:"):
            advice += "; it may also have rejected the client certificate"
        return MemberUnavailable(f"{endpoint} closed the connection: {advice}")
    if isinstance(error, TimeoutError):
        return MemberUnavailable(f"{endpoint} does not answer")
    return MemberUnavailable(f"{endpoint}: {reason_of(error)}")


# -- etcd's messages ---------------------------------------------------------------------------------------------------
#
# Names and fields are those of etcd (api/etcdserverpb/rpc.proto), as far as they are used here. Bytes are sent as
# base64 and numbers as strings; msgspec converts both.
#
# An empty list is safe as a default here, because msgspec copies it for each object.


def encode(request: msgspec.Struct) -> bytes:
    return msgspec.json.encode(request)


def end_of(prefix: bytes) -> bytes:
    """The first key after all keys that begin with ``prefix``. For example, b"ab" gives b"ac"."""
    # The increment cannot overflow, because UTF-8 has no byte 0xFF.
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode an answer. Raises ``PeerError`` if it is not from etcd."""
    try:
        return msgspec.json.decode(data, type=kind, strict=False)
    except (msgspec.DecodeError, RecursionError) as error:
        raise PeerError(f"the response is not from etcd: {data[:MAX_SHOWN]!r} ({error})") from None


class _Request(msgspec.Struct, omit_defaults=True):
    """Omits fields that are 0, false or empty."""


class _Response(msgspec.Struct):
    """Has a default for each field, because etcd omits fields that are 0, false or empty."""


class EtcdCompare(_Request):
    """A condition on a key. Exactly one of the optional fields is set, and holds the value to compare with.

    Those fields default to None instead of 0, because a comparison with 0 must send its 0, and defaults are omitted.
    """

    key: bytes
    target: str
    result: str
    value: bytes | None = None
    version: int | None = None
    create_revision: int | None = None
    mod_revision: int | None = None
    lease: int | None = None


class RangeRequest(_Request):
    """One key, or the keys from ``key`` up to, but not including, ``range_end``."""

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0  # 0 selects the latest revision.
    keys_only: bool = False
    sort_order: str = "NONE"
    sort_target: str = "KEY"
    max_create_revision: int = 0  # 0 means no limit.


class PutRequest(_Request):
    key: bytes
    value: bytes
    lease: int = 0
    prev_kv: bool = False


class DeleteRangeRequest(_Request):
    key: bytes
    prev_kv: bool = False


class EtcdRequestOp(_Request):
    """One operation of a transaction."""

    request_range: RangeRequest | None = None
    request_put: PutRequest | None = None
    request_delete_range: DeleteRangeRequest | None = None
    request_txn: TxnRequest | None = None


class TxnRequest(_Request):
    """Execute ``success`` if all conditions in ``compare`` hold, otherwise ``failure``."""

    compare: list[EtcdCompare] = []
    success: list[EtcdRequestOp] = []
    failure: list[EtcdRequestOp] = []


class ResponseHeader(_Response):
    revision: int = 0


class EtcdKeyValue(_Response):
    key: bytes = b""
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class RangeResponse(_Response):
    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    kvs: list[EtcdKeyValue] = []
    more: bool = False


class PutResponse(_Response):
    prev_kv: EtcdKeyValue | None = None


class DeleteRangeResponse(_Response):
    prev_kvs: list[EtcdKeyValue] = []


class EtcdResponseOp(_Response):
    """The answer to an ``EtcdRequestOp`` of the same kind."""

    response_range: RangeResponse | None = None
    response_put: PutResponse | None = None
    response_delete_range: DeleteRangeResponse | None = None
    response_txn: TxnResponse | None = None


class TxnResponse(_Response):
    """The answers to the operations of the executed branch."""

    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    succeeded: bool = False
    responses: list[EtcdResponseOp] = []


class LeaseGrantRequest(_Request):
    """Request a lease of at least ``TTL`` seconds."""

    TTL: int


class LeaseGrantResponse(_Response):
    ID: int
    TTL: int


class LeaseRequest(_Request):
    """Revoke, renew or query a lease: the three requests have the same fields."""

    ID: int


class LeaseKeepAliveLine(_Response):
    """One line of the answer to renewals. If there is no ``TTL``, the lease has expired."""

    result: LeaseTimeToLive


class LeaseTimeToLive(_Response):
    """The remaining seconds of a lease: 0 or less if it has expired."""

    ID: int = 0
    TTL: int = 0


class WatchCreateRequest(_Request):
    """Send every change since a revision, and the present revision from time to time if there are no changes."""

    key: bytes
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = True


class WatchRequest(_Request):
    create_request: WatchCreateRequest


class EtcdEvent(_Response):
    """A key was written, or deleted if ``type`` is "DELETE"."""

    kv: EtcdKeyValue
    type: str = "PUT"


class WatchResponse(_Response):
    """The changes of whole revisions.

    A ``compact_revision`` means that older changes are gone, and the watch has ended.
    """

    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    events: list[EtcdEvent] = []


class EtcdFailure(_Response):
    """An error. ``code`` is that of gRPC: 2 (unknown) if the answer did not come from etcd."""

    code: int = 2
    message: str = ""
    grpc_code: int = 0  # A stream has this field instead of ``code``.


class Failed(_Response):
    """An error answer. ``error`` is a string, or the whole failure in the answer to a stream of requests."""

    error: EtcdFailure | str = ""


class WatchLine(_Response):
    result: WatchResponse | None = None
    error: EtcdFailure | None = None


class StatusResponse(_Response, rename="camel"):
    """A member's size with and without the free pages of its file, and its alarms."""

    db_size: int = 0
    db_size_in_use: int = 0
    errors: tuple[str, ...] = ()


class AuthenticateRequest(_Request):
    """Log in with a user's name and password."""

    name: str
    password: str


class AuthenticateResponse(_Response):
    """The token to send along with each request."""

    token: str
