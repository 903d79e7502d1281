"""Typed values: a value arrives equal to what was sent, or is refused (docs/reference/types.md).

Functions, jobs, topics, shared state and the patterns all use this package. An annotation is resolved once into a graph
of ``Type`` nodes. Validation, the JSON schema and the checks before sending all follow that graph. msgspec encodes and
decodes, and pydantic validates its own models and metadata.

- ``encoding``: the entry points: ``pack``, ``unpack``, and the ``Reader`` and ``Writer`` of a type.
- ``mismatch``: the error of this package, with the path of the wrong value, and its warnings.
- ``graph``: the nodes of a resolved type, and how a value is traversed along them.
- ``resolver``: turns an annotation into such a graph.
- ``constraints``: one representation for the constraints of msgspec, pydantic and annotated-types.
- ``loading``: builds and validates a typed value from plain data.
- ``unions``: which member of a union a piece of data stands for.
- ``classes``: the names of classes in payloads, and the subclass that a name selects.
- ``checks``: rejects invalid values that msgspec and pydantic accept.
- ``sending``: what is checked, and which classes are named, before a value is encoded.
- ``named_maps``: the fast path for one instance with its class name.
- ``declared``: reduces a value to its declared fields, for JSON and the gateway.
- ``unknown_fields``: keeps the stored fields that only a newer version of a class knows.
- ``wire``: any value as MessagePack or JSON, with the UTC offsets of its datetimes.
- ``arrays``: numpy's arrays.
- ``recording``: how a job identifies, compares and stores values.
- ``json_syntax``: tells malformed JSON from ordinary text, and finds the line and column of its error.
- ``references``: ``$ref`` and ``$defs`` in JSON schemas.
"""
