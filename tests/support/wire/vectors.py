"""The test vectors of docs/spec/vectors, which implementations in other languages read as well."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

VECTORS = Path(__file__).parents[3] / "docs" / "spec" / "vectors"


def _entries(page: str, of: str | None) -> list[dict[str, Any]]:
    text = (VECTORS / f"{page}.json").read_text(encoding="utf-8")
    found = json.loads(text, object_hook=lambda each: bytes.fromhex(each["bytes"]) if "bytes" in each else each)
    return [each for each in found if of in (None, each["of"])]


def accepted(page: str, of: str | None = None) -> dict[str, tuple[bytes, Any]]:
    """What must be understood, by name: the bytes, and what they mean."""
    return {each["name"]: (bytes.fromhex(each["hex"]), each["value"]) for each in _entries(page, of) if "value" in each}


def refused(page: str, of: str | None = None) -> dict[str, tuple[bytes, str]]:
    """What must be refused, by what is wrong with it: the bytes, and the word for the refusal."""
    return {
        each["name"]: (bytes.fromhex(each["hex"]), each["refused"]) for each in _entries(page, of) if "refused" in each
    }
