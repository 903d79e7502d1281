"""Which parts of HTTP messages count as credentials."""

import httpx
import pytest

from zmesh.security.credentials import MAX_CREDENTIALS, Credentials

pytestmark = pytest.mark.computes
KEY = "sk-0123456789abcdef"
URL = "http://127.0.0.1/v1/chat/completions"


def credentials_of(url=URL, headers=None):
    credentials = Credentials()
    credentials.note_request(httpx.Request("GET", url, headers=headers))
    return credentials


@pytest.mark.parametrize(
    ("url", "headers", "secret"),
    [
        (URL, {"Authorization": f"Bearer {KEY}"}, KEY),
        (URL, {"X-Goog-Api-Key": f"{KEY}\0rest"}, KEY),
        (URL, {"X-Anything": f"{KEY}\n"}, KEY),
        (URL, {"Cookie": f"id={KEY}; b=1"}, KEY),
        (f"{URL}?page=2&key={KEY}", None, KEY),
        (f"{URL}?password=1234", None, "password=1234"),
        ("http://ada:12345@127.0.0.1", None, "ada:12345"),
    ],
)
def test_a_sent_credential_is_masked(url, headers, secret):
    credentials = credentials_of(url, headers)
    assert credentials.mask(f"<{secret}>") == f"<{'*' * len(secret)}>"
    assert credentials.mask(secret.encode()) == b"*" * len(secret)


def test_ordinary_words_of_a_request_are_not_masked():
    signature = "AWS4-HMAC-SHA256 SignedHeaders=accept;content-type;host, Signature=0123"
    headers = {"Authorization": signature, "Idempotency-Key": "order-12345", "X-Api-Key": "unused"}
    text = "content-type order-12345 unused shakespeare customer-7"
    assert credentials_of(f"{URL}?author=shakespeare&key=customer-7", headers).mask(text) == text


def test_a_key_that_is_still_in_use_outlasts_any_number_of_signatures():
    credentials = credentials_of(headers={"X-Signature": "the-first-one"})
    for number in range(MAX_CREDENTIALS):
        credentials.note_request(httpx.Request("GET", URL, headers={"X-Key": KEY, "X-Signature": f"{number:08}"}))
    assert credentials.mask(f"{KEY} the-first-one") == f"{'*' * len(KEY)} the-first-one"


@pytest.mark.parametrize(
    ("path", "sent", "headers", "body", "is_secret"),
    [
        ("/v1/sessions", "", {}, '{"id": "1"}', True),
        ("/enter", "user=ada&password=1234", {}, "1", True),
        ("/", "", {"Cache-Control": "private, no-store"}, "1", True),
        ("/", "", {"Location": "/next?X-Amz-Signature=1"}, "", True),
        ("/", "", {}, "<SecretAccessKey>1</SecretAccessKey>", True),
        ("/", "", {}, '{"accessToken" : "1"}', True),
        ("/", "", {}, f"{KEY} is wrong", True),
        ("/authors", "", {"Set-Cookie": "session=1"}, "", False),
        ("/count_tokens", '{"max_tokens": 9}', {"X-Ratelimit-Remaining-Tokens": "9"}, '{"total_tokens": 9}', False),
    ],
)
def test_a_response_may_have_a_credential(path, sent, headers, body, is_secret):
    request = httpx.Request("POST", f"http://127.0.0.1{path}", content=sent)
    credentials = credentials_of(headers={"X-Api-Key": KEY})
    assert credentials.may_be_in_response(request, httpx.Headers(headers).raw, bytearray(body.encode())) is is_secret
