"""Random values of random types arrive exactly as they were sent, or are refused, on every protocol."""

import json

import jsonschema
import pytest

import zmesh
from tests.gateway.support.clients import Client
from tests.gateway.support.simulated import at_desk
from tests.support.typed_values import cases, exactly
from zmesh.functions.signatures import Signature, result_reader

pytestmark = pytest.mark.computes


def is_refusal_of(case, error):
    """Only a value in a union whose members are encoded alike may be refused."""
    return case.is_ambiguous and "argument `value" in str(error) and "would arrive" in str(error)


def json_of(case, value):
    return Signature(case.function).write_result(value, as_json=True)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
def test_value_is_encoded_exactly_or_refused(seed):
    refused = 0
    for case in cases(seed, 60):
        signature = Signature(case.function)
        reader = result_reader(case.function, "the step")
        for value in case.values:
            assert exactly(reader.restore(reader.record(value))) == exactly(value)
            recorded = signature.record_arguments({"value": value})
            try:
                arguments = signature.read_arguments(signature.pack_arguments((value,), {}))
            except zmesh.InvalidArguments as error:
                assert is_refusal_of(case, error)  # noqa: PT017  # most values are not refused
                refused += 1
            else:
                assert exactly(arguments["value"]) == exactly(value)
                assert exactly(signature.read_result(signature.write_result(value, as_json=False))) == exactly(value)
            assert exactly(signature.restore_arguments(recorded)["value"]) == exactly(value)
    assert refused < 10


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
def test_json_of_a_value_fits_both_schemas_and_is_read_exactly(seed):
    for case in cases(seed, 40, for_json=True):
        signature = Signature(case.function)
        info = signature.describe()
        for value in case.values:
            data = json_of(case, value)
            assert exactly(signature.read_arguments(b'{"value":%b}' % data)["value"]) == exactly(value)
            jsonschema.Draft202012Validator(info.result).validate(json.loads(data))
            jsonschema.Draft202012Validator(info.arguments).validate({"value": json.loads(data)})


@pytest.mark.parametrize("way", ["call", "call by name", "job with a step"])
@at_desk
async def test_value_arrives_exactly_from_python(desk, way):
    for case in cases(way, 24, is_durable=way == "job with a step"):
        if case.is_ambiguous and way == "call by name":
            continue  # without the signature, only the classes of instances are known
        await desk.network.serve(case.function)
        remote = desk.network.remote(case.name if way == "call by name" else case.function)
        for value in case.values:
            try:
                result = await (await remote.spawn(value=value)).result() if "job" in way else await remote(value=value)
            except zmesh.InvalidArguments as error:
                assert is_refusal_of(case, error)  # noqa: PT017  # most values are not refused
                continue
            assert exactly(case.arrived[-1]) == exactly(value)
            assert way == "call by name" or exactly(result) == exactly(value)


async def by_http(desk, token, name, arguments):
    status, content = await desk.call("POST", f"/v1/request/{name}", token, arguments)
    assert status == 200, content
    return json.loads(content)


async def as_job_by_http(desk, token, name, arguments):
    _, content = await desk.call("POST", f"/v1/jobs/{name}", token, arguments)
    job_id = json.loads(content)["id"].partition(":")[2] or json.loads(content)["id"]
    status, content = await desk.call("GET", f"/v1/jobs/{name}/{job_id}/result", token)
    assert status == 200, content
    return json.loads(content)


async def by_websocket(desk, token, name, arguments):
    async with await Client(desk).begin(token=token) as client:
        answer = await client.ask("request", to=name, text=arguments.decode())
    return json.loads(answer["text"])


async def by_mcp(desk, token, name, arguments):
    body = b'{"id":1,"method":"tools/call","params":{"name":"%b","arguments":%b}}' % (name.encode(), arguments)
    result = json.loads((await desk.call("POST", f"/mcp?functions={name}", token, body))[1])["result"]
    assert not result["isError"], result
    (info,) = await desk.network.functions(name)
    content = result["structuredContent"]
    return content if info.result.get("type") == "object" else content["result"]


async def by_a2a(desk, token, name, arguments):
    message = b'{"messageId":"m","role":"ROLE_USER","parts":[{"data":%b}]}' % arguments
    body = b'{"jsonrpc":"2.0","id":1,"method":"SendMessage","params":{"message":%b}}' % message
    (part,) = json.loads((await desk.call("POST", f"/a2a/{name}/", token, body))[1])["result"]["message"]["parts"]
    content = next(part[key] for key in ("data", "text", "raw") if key in part)
    return json.loads(content) if "text" in part and part.get("mediaType") == "application/json" else content


@pytest.mark.parametrize("protocol", [by_http, as_job_by_http, by_websocket, by_mcp, by_a2a])
@at_desk
async def test_value_arrives_exactly_as_json(desk, protocol):
    token = desk.token()
    for case in cases(protocol.__name__, 24, for_json=True, is_durable=protocol is as_job_by_http):
        await desk.network.serve(case.function)
        for value in case.values[:2]:
            result = await protocol(desk, token, case.name, b'{"value":%b}' % json_of(case, value))
            assert exactly(case.arrived[-1]) == exactly(value)
            came = Signature(case.function).read_arguments(json.dumps({"value": result}).encode())
            assert exactly(came["value"]) == exactly(value)
