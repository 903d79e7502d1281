"""Recognizes the credentials in HTTP requests and responses, and masks them in errors and logs.

HTTP does not mark a credential, so these rules go by the names that APIs commonly use, and by the look of a value.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import lru_cache
from itertools import chain, islice
from types import TracebackType
from typing import TYPE_CHECKING, Any, AnyStr, Final
from urllib.parse import unquote_to_bytes

import msgspec
from msgspec import msgpack

from zmesh.base.process.tracebacks import causes_of
from zmesh.errors import Refused

if TYPE_CHECKING:
    from zmesh.security.crypto.sealing import Sealer

# Masking a shorter string would garble unrelated text.
MIN_CHARS: Final = 8
# A shorter value is not taken for a random secret.
MIN_RANDOM_CHARS: Final = 16
# A signature is new in each request, so only the most recently used credentials are kept.
MAX_CREDENTIALS: Final = 64
# The password of a login is near the start of its body. Searching all of a large prompt would block the event loop.
MAX_LOGIN_BYTES: Final = 4096
# For the same reason, only this much at each end of a body is searched for values to mask.
MAX_SEARCHED_BYTES: Final = 16 * 1024

# The value under such a name is a credential, whatever it looks like.
_CERTAIN_NAME: Final = re.compile(
    rb"(?i)(authorization|secret|pass(word|wd|phrase)|pwd|jwt|(api|access|private|secret|subscription)[-_]?key"
    rb"|(access|refresh|auth|api|bearer|private|security|session|\bid)[-_]?token|^x-[\w-]*(key|auth|token|signature))$"
)
# The value under such a name may be a credential, or ordinary data, such as the key of an object.
_AMBIGUOUS_NAME: Final = re.compile(
    rb"(?i)(key|token|auth(entication)?|credentials?|session([-_]?id)?|app[-_]?id|(\b|_)(sig|signature|sid|pass)|^code)$"
)
# These names end like those above, but their values are ordinary data.
_ORDINARY_NAME: Final = re.compile(
    rb"(?i)(idempotency|page|next|continuation|sync|sort|partition|row|primary|object|cache|public)[-_]?(key|token)$"
)
# This matches ``name=value`` in a URL, a form or a cookie.
_PARAMETER: Final = re.compile(rb"(?<![^?&#;\s\"'])([\w.%-]{1,64})=\"?([^\x00-\x20\x7f-\xff&#;\"'\\<>]+)")
# These patterns match a name and its value in JSON, in XML and in a multipart form.
_BODY_FIELDS: Final = (
    re.compile(rb'"([\w.-]{1,64})"\s*:\s*"([^"\\]*(?:\\.[^"\\]*)*)"'),
    re.compile(rb"<([\w:.-]{1,64})>([^<]+)"),
    re.compile(rb'; name="([\w.-]{1,64})"\r\n\r\n([^\r]+)'),
)
# An error message may show a value as its ``repr``, so a word ends at any character that ``repr`` would escape.
_WORD: Final = re.compile(rb"[^\x00-\x20\x7f-\xff\\']+")
# This matches the name of a credential in JSON, XML, a form, a URL or a header.
_CREDENTIAL_FIELD: Final = re.compile(
    rb"(token|secret|password|credentials?|authorization|jwt|session([-_]?id)?|(api|access|private)[-_]?key)"
    rb"\\?[\"']? ?[:=>]|[?&#](key|code|sig|[\w-]*signature)="
)
# This matches the paths of URLs that typically grant a credential, such as /login and /oauth/token.
_LOGIN_PATH: Final = re.compile(
    r"log-?[io]n|sign[-_]?in|session|token(?!s|ize)|auth(?!or)|authoriz|/(api[-_]?)?keys/?$"
)
_FILE_NAME_OR_UUID: Final = re.compile(rb"(?i).*\.[a-z]\w{1,6}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")

Headers = Sequence[tuple[bytes, bytes]]


class Credentials:
    """The credentials that were sent or granted in the HTTP requests of one task, such as an attempt of a job.

    An HTTP client quotes a header that it refuses, a status error has the request's URL, and a server may repeat a key
    that it rejects. Such texts can only be cleaned by someone who knows what was sent. The rules may take ordinary data
    for a credential, so ``hidden_from`` and ``seal`` mask only what is shown and stored, and keep the original.

    As a context manager, this masks the credentials in the exception that leaves the block, and in its causes.
    """

    __slots__ = ("_of_bodies", "_of_heads", "_sealer")

    def __init__(self, sealer: Sealer | None = None) -> None:
        self._sealer = sealer
        # ``_of_heads`` has the credentials from the headers and URLs of requests. ``_of_bodies`` has those from request
        # bodies and from responses. The two are separate, so that a body with many keys does not displace the
        # credential in a header or URL. The tuples are replaced and never changed, because a thread that logs may be
        # reading them. Each item is a *word*: a string that is masked wherever it occurs.
        self._of_heads: tuple[bytes, ...] = ()
        self._of_bodies: tuple[bytes, ...] = ()

    def note_request(self, request: Any) -> None:
        """Remember the credentials in the headers, the URL and the body of a ``Request`` of httpx."""
        url = request.url
        in_url = chain(_find_in_parameters(url.query), [url.userinfo, url.password.encode()])
        self._of_heads = _most_recent(chain(_find_in_headers(request.headers.raw), in_url), self._of_heads)
        self._of_bodies = _most_recent(_find_in_body(request.content), self._of_bodies)

    def note_response(self, request: Any, headers: Headers, body: bytes) -> None:
        """Remember the credentials that a response grants. The body still has its ``Content-Encoding``."""
        # Decompress the body with the library that has made the request, which is already imported.
        httpx = sys.modules[type(request).__module__.partition(".")[0]]
        with suppress(httpx.DecodingError):
            body = httpx.Response(200, headers=headers, content=body).content
        self._of_bodies = _most_recent(chain(_find_in_headers(headers), _find_in_body(body)), self._of_bodies)

    def may_be_in_response(self, request: Any, headers: Iterable[tuple[bytes, bytes]], body: bytearray) -> bool:
        """Whether a response may grant a credential, or repeats one that was sent. In doubt, the answer is yes.

        Cookies do not count, because servers set them in responses of every kind, and they are easy to separate.
        """
        headers = [(name, value) for name, value in headers if name.lower() != b"set-cookie"]
        head = b"".join(b"%s: %s\n" % header for header in headers)
        response = head + body
        return bool(
            # RFC 6749, section 5.1, requires this directive in every response that has a token.
            re.search(rb"(?im)^cache-control:.*no-store", head)
            or _LOGIN_PATH.search(request.url.path.lower())
            or _CREDENTIAL_FIELD.search(request.content[:MAX_LOGIN_BYTES].lower())
            or _CREDENTIAL_FIELD.search(response.lower())
            # The response has a value that would be masked. ``_most_recent`` serves only to drop unmaskable ones.
            or _most_recent(chain(_find_in_headers(headers), _find_in_body(body)), ())
            or any(word in response for word in self._of_heads + self._of_bodies)
        )

    def mask(self, text: AnyStr) -> AnyStr:
        """Replace each credential by as many asterisks. The length stays the same, so MessagePack remains valid."""
        for word in sorted(self._of_heads + self._of_bodies, key=len, reverse=True):
            if isinstance(text, str):
                text = text.replace(word.decode(), "*" * len(word))
            else:
                text = text.replace(word, b"*" * len(word))
        return text

    def seal(self, array: bytes) -> bytes:
        """Mask a MessagePack array, such as the exception that a job records for a failed step.

        A replay needs the original, so it is encrypted and appended as a binary item.
        """
        masked = self.mask(array)
        if masked == array or self._sealer is None:
            return masked
        words = [word for word in self._of_heads + self._of_bodies if word in array]
        encrypted = self._sealer.encrypt_for_members(msgpack.encode((array, words)))
        return msgpack.encode([*msgpack.decode(masked, type=list[msgspec.Raw]), encrypted])

    def unseal(self, array: bytes) -> bytes:
        """Reverse ``seal``, and remember the credentials again. Raises ``TypeError`` if the array cannot be read."""
        last = msgpack.decode(array)[-1]
        if not isinstance(last, bytes) or self._sealer is None:
            return array
        try:
            original, words = msgpack.decode(self._sealer.decrypt_as_member(last), type=tuple[bytes, list[bytes]])
        except Refused as error:
            raise TypeError(str(error)) from None
        self._of_heads = _most_recent(words, self._of_heads)
        return original

    def hidden_from(self, observer: AbstractContextManager[Any]) -> AbstractContextManager[None]:
        """Wrap ``observer``, such as a tracing span, so that it sees the block's exception with credentials masked.

        The caller still gets the original exception.
        """
        return _MaskedExit(self, observer)

    def mask_error(self, error: BaseException | None) -> list[tuple[BaseException, tuple[Any, ...]]]:
        """Mask the arguments of an exception and of its causes. Return those that changed, with their old arguments."""
        if not (self._of_heads or self._of_bodies):
            return []
        changed = []
        for cause in causes_of(error):
            masked = tuple(self.mask(arg) if type(arg) in (str, bytes) else arg for arg in cause.args)
            if masked != cause.args:
                changed.append((cause, cause.args))
                # The exception may be a frozen dataclass.
                object.__setattr__(cause, "args", masked)
        return changed

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.mask_error(error)


class _MaskedExit:
    """Masks an exception only while the wrapped context manager's ``__exit__`` runs."""

    def __init__(self, credentials: Credentials, observer: AbstractContextManager[Any]) -> None:
        self._credentials = credentials
        self._observer = observer

    def __enter__(self) -> None:
        self._observer.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        changed = self._credentials.mask_error(error)
        try:
            self._observer.__exit__(kind, error, trace)
        finally:
            for cause, args in changed:
                object.__setattr__(cause, "args", args)


def _most_recent(new: Iterable[bytes], old: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Put the new credentials that can be masked before the old ones, and keep at most ``MAX_CREDENTIALS``."""
    # Masking a part of a character, or binary data, could make a recorded exception unreadable.
    usable = (word for word in new if len(word) >= MIN_CHARS and word.decode(errors="surrogateescape").isprintable())
    return tuple(islice(dict.fromkeys(chain(usable, old)), MAX_CREDENTIALS))


def _looks_random(value: bytes) -> bool:
    """Whether a value has a long run of hexadecimal digits, or of letters and digits that form no words."""
    if len(value) < MIN_RANDOM_CHARS or b" " in value or _FILE_NAME_OR_UUID.fullmatch(value):
        return False
    for run in re.findall(rb"[A-Za-z0-9]{12,}", value):
        # The parts of "QuarterlyReport2026" are long. Those of a random string have two or three characters on average.
        parts = re.findall(rb"[A-Z]?[a-z]+|[A-Z]+|[0-9]+", run)
        if len(run) / len(parts) < 4:
            return True
        if not run.isdigit() and re.search(rb"[0-9a-fA-F]{16}", run):
            return True
    return False


@lru_cache
def _may_name_credential(name: bytes) -> bool:
    return bool(_CERTAIN_NAME.search(name) or _AMBIGUOUS_NAME.search(name)) and not _ORDINARY_NAME.search(name)


def _is_credential(name: bytes, value: bytes) -> bool:
    """Whether a value is masked even where it appears without its name."""
    return _may_name_credential(name) and bool(_CERTAIN_NAME.search(name) or _looks_random(value))


def _find_in_parameters(text: bytes, *, are_cookies: bool = False) -> Iterator[bytes]:
    """Yield each suspicious ``name=value`` pair. For a credential, also yield the value alone, raw and decoded."""
    for match in _PARAMETER.finditer(text):
        # A form may have a nested name, such as ``user[password]``.
        name = match[1].removesuffix(b"%5D")
        value = match[2]
        if are_cookies or _may_name_credential(name):
            yield match[0]
            decoded = unquote_to_bytes(value)
            if _is_credential(name, decoded) or (are_cookies and _looks_random(decoded)):
                yield from (value, decoded, unquote_to_bytes(value.replace(b"+", b" ")))


def _find_in_headers(headers: Headers) -> Iterator[bytes]:
    for name, value in headers:
        if name.lower() == b"set-cookie":
            value = value.partition(b";")[0]
        yield from _find_in_parameters(value, are_cookies=name.lower().endswith(b"cookie"))
        for word in _WORD.findall(value):
            # A value that ends with a line feed is usually a key from a file, whatever its name is.
            if value != value.strip() or _is_credential(name, word):
                yield word.rstrip(b",;")


def _find_in_body(body: bytes | bytearray) -> Iterator[bytes]:
    """Yield the credentials in a body: in a form, in the queries of URLs, and in JSON, XML or multipart fields."""
    if len(body) > 2 * MAX_SEARCHED_BYTES:
        body = body[:MAX_SEARCHED_BYTES] + b"\n" + body[-MAX_SEARCHED_BYTES:]
    text = bytes(body)
    # The text of a prompt or of a reply may have source code, such as ``key=len``, which is no form.
    is_form = re.fullmatch(rb"[\w.%-]+=\S*\s*", text) is not None
    queries = [text]
    if not is_form:
        # Some JSON encoders write the "&" of a URL as a Unicode escape.
        queries = re.findall(rb"\?[\w.%-]+=[^\s\"<]*", text.replace(b"\\u0026", b"&"))
    for parameters in queries:
        yield from _find_in_parameters(parameters)
    for name, value in chain.from_iterable(pattern.findall(text) for pattern in _BODY_FIELDS):
        # A field named "signature" is skipped, because language models use it to sign their reasoning.
        if _is_credential(name, value) and not name.lower().endswith(b"signature"):
            yield value
            with suppress(ValueError):
                yield msgspec.json.decode(b'"%s"' % value).encode()
