"""Recognizes the credentials in HTTP requests and responses, and masks them in errors and logs.

HTTP does not mark a credential, so these rules go by the names that APIs commonly use.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, AnyStr, Final

from zmesh.base.process.tracebacks import causes_of

# Masking a shorter string would garble unrelated text.
MIN_CHARS: Final = 8
# The value of a cookie or a query parameter is also masked without its name if it is this long.
MIN_BARE_VALUE_CHARS: Final = 16
# A signature is new in each request, so only the most recently used credentials are kept.
MAX_CREDENTIALS: Final = 64
# The password of a login is near the start of its body. Searching all of a large prompt would block the event loop.
MAX_LOGIN_BYTES: Final = 4096

_NAME: Final = re.compile(
    rb"(auth(orization|entication)?|cookie|(?<!idempotency-)key|token|secret|password|sig(nature)?|credential|^code)$"
)
# An error message may show a value as its ``repr``, so a word ends at any character that ``repr`` would escape.
_WORD: Final = re.compile(rb"[^\x00-\x20\x7f-\xff\\']+")
# This matches the name of a credential in JSON, XML, a form, a URL or a header.
_FIELD: Final = re.compile(
    rb"(token|secret|password|credentials?|authorization|jwt|session([-_]?id)?|(api|access|private)[-_]?key)"
    rb"\\?[\"']? ?[:=>]|[?&#](key|code|sig|[\w-]*signature)="
)
_LOGIN_PATH: Final = re.compile(r"log-?[io]n|sign[-_]?in|session|token(?!s|ize)|auth(?!or)|authoriz")


class Credentials:
    """The credentials that some work has sent in its HTTP requests.

    An HTTP client quotes a header that it refuses, a status error has the request's URL, and a server may repeat a key
    that it rejects. Such texts can only be cleaned by someone who knows what was sent.

    As a context manager, this masks the credentials in the exception that leaves the block, and in its causes.
    """

    __slots__ = ("_words",)

    def __init__(self) -> None:
        # The tuple is replaced and never changed, because a thread that logs may be reading it.
        self._words: tuple[bytes, ...] = ()

    def note_request(self, request: Any) -> None:
        """Remember the credentials in the headers and the URL of a ``Request`` of httpx."""
        # A value that ends with a line feed is usually a key from a file, whatever its name is.
        values = [value for name, value in request.headers.raw if _NAME.search(name.lower()) or value != value.strip()]
        values += [pair for pair in request.url.query.split(b"&") if _NAME.search(pair.partition(b"=")[0].lower())]
        words = []
        for word in _WORD.findall(b" ".join([*values, request.url.userinfo])):
            whole = word.rstrip(b",;")
            bare_value = whole.partition(b"=")[2]
            if len(whole) >= MIN_CHARS:
                words.append(whole)
            if len(bare_value) >= MIN_BARE_VALUE_CHARS:
                words.append(bare_value)
        self._words = tuple(dict.fromkeys([*words, *self._words]))[:MAX_CREDENTIALS]

    def may_be_in_response(self, request: Any, headers: Iterable[tuple[bytes, bytes]], body: bytearray) -> bool:
        """Whether a response may grant a credential, or repeats one that was sent. In doubt, the answer is yes.

        Cookies do not count, because servers set them in responses of every kind, and they are easy to separate.
        """
        head = b"".join(b"%s: %s\n" % (name, value) for name, value in headers if name.lower() != b"set-cookie")
        response = head + body
        return bool(
            # RFC 6749, section 5.1, requires this directive in every response that has a token.
            re.search(rb"(?im)^cache-control:.*no-store", head)
            or _LOGIN_PATH.search(request.url.path.lower())
            or _FIELD.search(request.content[:MAX_LOGIN_BYTES].lower())
            or _FIELD.search(response.lower())
            or any(word in response for word in self._words)
        )

    def mask(self, text: AnyStr) -> AnyStr:
        """Replace each credential by as many asterisks. The length stays the same, so MessagePack remains valid."""
        for word in sorted(self._words, key=len, reverse=True):
            if isinstance(text, str):
                text = text.replace(word.decode(), "*" * len(word))
            else:
                text = text.replace(word, b"*" * len(word))
        return text

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        for cause in causes_of(error) if self._words else ():
            masked = tuple(self.mask(each) if type(each) in (str, bytes) else each for each in cause.args)
            if masked != cause.args:
                # The exception may be a frozen dataclass.
                object.__setattr__(cause, "args", masked)
