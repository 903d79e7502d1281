"""``RequestStep``: decides what identifies an HTTP request on replay. The history has only hashes of it."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs

import msgspec

from zmesh.functions.plain_values import TEMPORARY_NAME, stable_checksum
from zmesh.functions.steps import MAX_COMPARED_BYTES, Step
from zmesh.registry.discovery.addresses import is_loopback

# The APIs of models take the prompt in a field with one of these names.
PROMPT_FIELDS: Final = frozenset(("messages", "prompt", "contents", "input", "inputs", "inputText"))
# A request counts as a call of a language model if it has a prompt and one of these fields. "model" alone is not
# enough, because Bedrock and Gemini name the model in the URL's path.
MODEL_FIELD: Final = re.compile(
    r"model|anthropic_version|max_tokens|max_gen_len|(inference|tool|generation|textGeneration)Config"
    r"|system_?[iI]nstruction"
)


class RequestStep(Step):
    """The step that sends one HTTP request.

    A replay gives the request a recorded response only if the URL and the fields of its JSON or form body are the same.
    A prompt may differ, because a deploy or an unrecorded tool can change it. A body of any other type may differ too.
    """

    def __init__(self, send: Callable[[bytes], Any], request: Any, step_id: str) -> None:
        # ``request`` has the interface of ``httpx.Request``. Its digest stands in for it as the step's only argument.
        digest = hashlib.sha256(request.url.raw_path + request.content).digest()
        super().__init__(send, (digest,), {}, step_id)

        url = request.url
        fields, prompt = _split_body(request)
        self._parts = {
            # A local server often gets another port when it restarts.
            "port": None if is_loopback(url.host) else url.port,
            # Pass the path as bytes, because ``stable_checksum`` would ignore the timestamps in a string.
            "path": url.raw_path.partition(b"?")[0],
            "query": parse_qs(url.query.decode("latin-1"), keep_blank_values=True),
            "body": fields,
            "prompt": prompt,
        }
        # All checksums must match the recorded ones, except the last, which is the prompt's.
        self.strict_checksum_count = len(self._parts) - 1
        # The name of a temporary file differs in each attempt, which ``Step.fallback_identity`` allows for.
        # Override the cached property, which would search only the digest.
        query_and_fields = repr((self._parts["query"], fields)).encode()
        self._has_temporary_path = bool(TEMPORARY_NAME.search(query_and_fields))

    def checksums(self, _is_in_use: Callable[[object], bool], *, ignores_temporary: bool = False) -> dict[str, int]:
        """Return each part's checksum, under the name by which a replay reports a difference, such as "the path"."""
        checksum = partial(stable_checksum, ignores_temporary=ignores_temporary)
        return {f"the {name}": checksum(name, part) for name, part in self._parts.items()}


def _split_body(request: Any) -> tuple[Any, dict[str, Any]]:
    """Split a request's body into ``(data that must match on replay, part that may differ)``.

    body                                must match      may differ
    {"order": 17}                       {"order": 17}   nothing
    {"order": 17, "input": "Hi"}        {"order": 17}   {"input": "Hi"}
    {"model": "m", "input": "Hi"}       nothing         the whole body, because it calls a language model
    neither JSON nor a form, or large   nothing         the whole body
    """
    whole_body = {"prompt": request.content[:MAX_COMPARED_BYTES].decode("latin-1")}
    if len(request.content) > MAX_COMPARED_BYTES:
        return None, whole_body

    fields: Any = None
    if request.headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
        fields = parse_qs(request.content.decode("latin-1"), keep_blank_values=True)
    # Valid JSON counts as JSON, whatever the content type says.
    with suppress(ValueError, RecursionError):
        fields = msgspec.json.decode(request.content, type=dict | list)
    if fields is None:
        return None, whole_body
    if not isinstance(fields, dict):
        return fields, {}

    if "jsonrpc" in fields:
        # Ignore the JSON-RPC id, because it comes from a counter that differs between processes.
        fields.pop("id", None)
    prompt = {name: fields.pop(name) for name in PROMPT_FIELDS.intersection(fields)}
    # A body with nothing beside its prompt, or only a system prompt and tools, also counts as a call of a model.
    is_for_model = any(map(MODEL_FIELD.fullmatch, fields)) or fields.keys() <= {"system", "tools"}
    if prompt and is_for_model:
        return None, whole_body
    return fields, prompt
