"""The validator for the schemas that clients declare, compared with the library jsonschema."""

import jsonschema
import pytest

from zmesh import UsageError
from zmesh.gateway.validation import SchemaValidator
from zmesh.serialization.encoding import Mismatch

INTEGER = {"type": "integer"}
TREE = {"$ref": "#/$defs/tree"}
SCALARS = [None, True, False, -1, 0, 1, 1.0, 1.5, 2, 3, "", "a", "ab", "abc"]
VALUES = [*SCALARS, [], [1], ["a"], [1, "a"], [1, 2, 3], [[], [[]]], {}, {"a": 1}, {"a": "a"}, {"a": 1, "bc": 2}]
SCHEMAS = [
    {},
    *({"type": name} for name in ("null", "boolean", "integer", "number", "string", "array", "object")),
    {"type": ["string", "null"]},
    {"enum": [1, "a", False]},
    {"const": None},
    {"minimum": 0, "maximum": 2},
    {"exclusiveMinimum": 0, "exclusiveMaximum": 2},
    {"minLength": 1, "maxLength": 2},
    {"minItems": 1, "maxItems": 2},
    {"minProperties": 1, "maxProperties": 1},
    {"items": INTEGER},
    {"prefixItems": [INTEGER, True], "items": False},
    {"properties": {"a": INTEGER}, "required": ["a"]},
    {"properties": {"a": {}}, "additionalProperties": False},
    {"propertyNames": {"maxLength": 1}},
    *({keyword: [INTEGER, {"minimum": 1}]} for keyword in ("anyOf", "oneOf", "allOf")),
    TREE | {"$defs": {"tree": {"type": "array", "items": TREE}}},
]


@pytest.mark.parametrize("schema", SCHEMAS, ids=str)
def test_the_same_values_are_valid_as_for_jsonschema(schema):
    validator = SchemaValidator(schema, "the schema")
    for value in VALUES:
        if jsonschema.Draft202012Validator(schema).is_valid(value):
            assert validator.validate(value, 10) == value
        else:
            with pytest.raises(Mismatch):
                validator.validate(value, 10)


def test_an_error_names_the_path_within_the_best_member_of_a_union():
    schema = {"anyOf": [{"type": "null"}, {"properties": {"counts": {"items": INTEGER}}}]}
    with pytest.raises(Mismatch, match=r"^counts\[1\]: expected integer, got 'two'$"):
        SchemaValidator(schema, "the schema").validate({"counts": [1, "two"]}, 10)


@pytest.mark.parametrize(
    ("schema", "text"),
    [({"type": "int"}, "not a valid"), ({"items": {"pattern": "a+"}}, "'pattern'"), (TREE, "must name an entry")],
)
def test_a_schema_that_cannot_be_checked_is_refused(schema, text):
    with pytest.raises(UsageError, match=text):
        SchemaValidator(schema, "the schema")


def test_the_work_is_limited_by_the_size_of_the_value():
    doubling = {str(level): {"allOf": [{"$ref": f"#/$defs/{level + 1}"}] * 2} for level in range(50)}
    validator = SchemaValidator({"$ref": "#/$defs/0", "$defs": doubling | {"50": {}}}, "the schema")
    with pytest.raises(Mismatch, match="too deeply nested"):
        validator.validate(1, 1)
    assert SchemaValidator({"items": INTEGER}, "the schema").validate([0] * 11_000, 22_000)
