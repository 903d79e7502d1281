"""How the gateway and the commands read schemas with references and unions."""

import json

import jsonschema
import pytest

from zmesh import FunctionInfo
from zmesh.frontend.schemas import alternatives, linked
from zmesh.gateway.a2a.messages import Part, arguments_in
from zmesh.gateway.coercion import coerce_text
from zmesh.gateway.http.openapi import add_functions
from zmesh.gateway.http.operations import OPERATIONS, openapi_document
from zmesh.gateway.mcp.function_tools import described_tool
from zmesh.tools.commands.functions import members_of, signature_of
from zmesh.tools.framework.value_parser import arguments_of, parse_assignment

pytestmark = pytest.mark.computes


def reference(name, **more):
    return {"$ref": f"#/$defs/{name}", **more}


TREE = {
    "title": "Tree",
    "type": "object",
    "properties": {"size": {"type": "integer"}, "branches": {"type": "array", "items": reference("Tree")}},
    "required": ["size"],
}
NESTED = {"anyOf": [{"type": "integer"}, {"type": "array", "items": reference("Nested")}]}
DEFINITIONS = {"$defs": {"Tree": TREE, "Nested": NESTED}}
PARAMETERS = {"tree": reference("Tree"), "nested": reference("Nested", default=0)}
GROW = FunctionInfo(
    name="grow",
    arguments={"type": "object", "properties": PARAMETERS, "required": ["tree"]} | DEFINITIONS,
    result=TREE | DEFINITIONS,
    durable=True,
)
GOOD = {"size": 1, "branches": [{"size": 2}]}
BAD = {"size": 1, "branches": [{"size": "two"}]}


def test_a_reference_gets_the_keywords_of_its_definition_and_keeps_its_own():
    before = json.dumps(GROW.arguments)
    parameters = linked(GROW.arguments)["properties"]
    assert parameters["tree"]["properties"]["branches"]["items"]["title"] == "Tree"
    assert parameters["nested"]["default"] == 0
    assert [each["type"] for each in alternatives(parameters["nested"])] == ["integer", "array"]
    assert json.dumps(GROW.arguments) == before


@pytest.mark.parametrize("target", [reference("A"), reference("Missing"), 7, {"anyOf": [reference("A"), None]}])
def test_a_malformed_reference_accepts_anything(target):
    schema = linked({"properties": {"a": reference("A")}, "$defs": {"A": target}})
    assert alternatives(schema["properties"]["a"]) in ([{}], [{}, {}])


@pytest.mark.parametrize(
    "schema",
    [
        {"anyOf": [{"type": "boolean"}, {"type": "object"}]},
        {"oneOf": [{"type": "boolean"}, {"type": "object"}]},
        {"anyOf": [{"oneOf": [{"type": "boolean"}]}, {"allOf": [reference("Tree")]}], **DEFINITIONS},
        {"type": ["boolean", "object"]},
    ],
)
def test_text_is_read_for_a_union_however_that_is_spelled(schema):
    values = [bytes(coerce_text(text, linked(schema))) for text in ("Yes!", '{"size": 1}', "perhaps")]
    assert values == [b"true", b'{"size": 1}', b'"perhaps"']


def test_the_output_schema_of_a_tool_has_the_definitions_at_its_root():
    validator = jsonschema.Draft202012Validator(described_tool("grow", GROW)["outputSchema"])
    assert [validator.is_valid({"result": tree}) for tree in (GOOD, BAD)] == [True, False]


def test_openapi_has_the_definitions_as_components():
    document = json.loads(json.dumps(openapi_document(OPERATIONS)))
    add_functions(document, [GROW])
    body = document["paths"]["/v1/request/grow"]["post"]["requestBody"]["content"]["application/json"]
    validator = jsonschema.Draft202012Validator(body["schema"] | {"components": document["components"]})
    assert [validator.is_valid({"tree": tree, "nested": [[1]]}) for tree in (GOOD, BAD)] == [True, False]
    assert "$defs" not in json.dumps(document)


def test_the_data_of_a2a_goes_to_a_parameter_whose_class_is_a_reference():
    assert json.loads(arguments_in([Part(text=json.dumps(GOOD))], GROW)) == {"tree": GOOD}


def test_commands_parse_and_describe_a_type_that_contains_itself():
    words = [parse_assignment(word) for word in ("tree.size=007", "nested=1,2")]
    assert arguments_of("grow", GROW.arguments, words, {}) == {"tree": {"size": 7}, "nested": [1, 2]}
    assert signature_of(GROW) == "grow(tree: Tree, nested: int | list[int | list[...]] = 0) -> Tree"
    assert list(members_of(GROW.arguments, 0)) == [
        "tree: Tree",
        "  size: int",
        "  branches: list[Tree] = ...",
        "nested: int | list[int | list[...]] = 0",
    ]
