"""Which parts of HTTP messages count as credentials."""

from contextlib import ExitStack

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
        (URL, {"Cookie": f'id="{KEY}"'}, KEY),
        (URL, {"X-Shop-Key": "not-random"}, "not-random"),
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


@pytest.mark.parametrize(
    ("sent", "secret"),
    [
        ({"params": {"appid": KEY}}, KEY),
        ({"params": {"jwt": "not-random"}}, "not-random"),
        ({"params": {"pwd": "horse & battery"}}, "horse & battery"),
        ({"params": {"key": "not-random"}}, "key=not-random"),
        ({"params": {"token": "Zq7xKp93mWvTLr8u"}}, "Zq7xKp93mWvTLr8u"),
        ({"json": {"prompt": "a " * 50_000, "auth": {"apiKey": "not-random"}}}, "not-random"),
        ({"json": {"password": 'a "quoted" word'}}, 'a "quoted" word'),
        ({"json": {"callback": f"/done?token={KEY}"}}, KEY),
        ({"data": {"user": "ada", "client_secret": "not/random"}}, "not/random"),
        ({"data": {"user[password]": "not-random"}}, "not-random"),
        ({"data": {"api_key": KEY}, "files": {"file": b"\xff"}}, KEY),
        ({"content": f"<Login><Password>{KEY}</Password></Login>"}, KEY),
    ],
)
def test_a_credential_in_a_query_or_a_body_is_masked(sent, secret):
    request = httpx.Request("POST", URL, **sent)
    request.read()
    credentials = Credentials()
    credentials.note_request(request)
    assert credentials.mask(f"<{secret}>") == f"<{'*' * len(secret)}>"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("key", "invoice-2026-000017.pdf"),
        ("key", "QuarterlyReport2026"),
        ("key", "0123456789abcdef.png"),
        ("key", "0b9f6c1e-5d2a-4c7b-9e3f-1a2b3c4d5e6f"),
        ("code", "united-arab-emirates"),
        ("page_token", KEY),
        ("partitionKey", KEY),
        ("signature", "def sort(items, reverse)"),
    ],
)
def test_ordinary_data_under_an_ambiguous_name_is_not_masked(name, value):
    credentials = Credentials()
    credentials.note_request(
        httpx.Request("POST", URL, params={name: value}, headers={name: value}, json={name: value})
    )
    assert credentials.mask(value) == value


def test_a_response_with_many_keys_does_not_displace_the_key_of_the_client():
    credentials = credentials_of(headers={"X-Api-Key": KEY})
    body = httpx.Response(200, json=[{"secret": f"{number:08}"} for number in range(MAX_CREDENTIALS)]).content
    credentials.note_response(httpx.Request("GET", URL), [], body)
    assert set(credentials.mask(f"{KEY}00000000")) == {"*"}


def test_only_the_observer_of_a_block_sees_masks():
    seen = []
    observer = ExitStack()
    observer.push(lambda _kind, error, _traceback: seen.append(str(error)))
    with pytest.raises(ValueError, match=KEY), credentials_of(headers={"X-Api-Key": KEY}).hidden_from(observer):
        raise ValueError(KEY)
    assert seen == ["*" * len(KEY)]
