"""On every API, a remote looks like its function, and that of a description takes and returns JSON."""

import asyncio
import inspect
import socket
import typing

import pydantic
import pytest

import zmesh
from tests.functions.introspection.travel import Diary, Guest, Stay, book, stops, weather
from tests.support.real_meshes import config
from zmesh.functions.steps import Step


@pytest.fixture(params=[zmesh.AgentNetwork, zmesh.AsyncClient, zmesh.connect])
def unconnected(request, tmp_path):
    return request.param(zmesh.NetworkConfig(home=tmp_path))


def test_remote_has_the_name_docstring_and_signature_of_its_function(unconnected):
    remote = unconnected.remote(weather)
    assert remote.__name__ == "weather"
    assert inspect.getdoc(remote) == inspect.getdoc(weather)
    assert inspect.signature(remote) == inspect.signature(weather, eval_str=True)
    assert inspect.isroutine(remote)
    assert inspect.iscoroutinefunction(remote) is not isinstance(unconnected, zmesh.BlockingClient)
    assert not inspect.iscoroutinefunction(unconnected.remote(stops))
    assert type("Holder", (), {"tool": remote})().tool is remote


def test_signature_has_only_what_the_caller_passes(unconnected):
    assert typing.get_type_hints(unconnected.remote(book)) == {"guest": Guest, "stay": Stay, "return": Guest}
    assert list(inspect.signature(unconnected.remote(Diary.note)).parameters) == ["text", "key"]
    assert list(inspect.signature(unconnected.remote(Diary.note, key="ann")).parameters) == ["text"]
    assert unconnected.remote(Diary.note).__name__ == "Diary_note"


def test_required_field_may_follow_a_default(unconnected):
    def plan(days: int = 1, city: str = pydantic.Field()) -> None: ...

    assert str(inspect.signature(unconnected.remote(plan))).startswith("(*, days: int = 1, city: str)")


def test_remote_by_name_says_how_to_get_a_tool(unconnected):
    assert str(inspect.signature(unconnected.remote("weather"))) == "(*args, **kwargs)"
    with pytest.raises(AttributeError, match=r"an item of functions\(\)"):
        _ = unconnected.remote("weather").__name__


def test_description_becomes_a_signature_with_its_schemas(unconnected):
    tree = {"type": "array", "items": {"$ref": "#/$defs/Tree"}}
    properties = {"depth": {"type": "integer", "default": 2}, "tree": {"$ref": "#/$defs/Tree"}, "from": {}, "a-b": {}}
    arguments = {"properties": properties, "required": ["tree"], "$defs": {"Tree": tree}}
    parameters = inspect.signature(unconnected.remote(zmesh.FunctionInfo(name="walk", arguments=arguments))).parameters
    assert list(parameters) == ["depth", "tree", "kwargs"]
    assert parameters["depth"].default == 2
    assert parameters["tree"].default is inspect.Parameter.empty
    assert pydantic.TypeAdapter(parameters["depth"].annotation).validate_python("3") == 3
    written_out = tree | {"items": {"description": "Another Tree, with the same schema."}}
    assert pydantic.TypeAdapter(parameters["tree"].annotation).json_schema() == written_out


def test_discovered_function_takes_and_returns_json(api, node):
    @zmesh.function(durable=True)
    async def show(flag: int | bool = 1, token: pydantic.SecretStr = pydantic.SecretStr("real")) -> str:  # noqa: B008  # immutable
        return f"{flag} {token.get_secret_value()}"

    node.serve(book, stops, show)
    found = {info.name: info for info in api.functions()}
    stay = {"arrival": "2030-01-01", "nights": 2}
    assert api.remote(found["book"])({"fullName": "Ann"}, stay=stay) == {"fullName": "Ann until 2030-01-03"}
    route = {"city": "A", "onward": {"city": "B"}}
    assert api.remote(found["stops"])(route=route) == ["QQ==", "Qg=="]
    assert list(api.remote(found["stops"]).map([route], skipped=["A", "B"])) == [[]]
    masked = found["show"].arguments["properties"]["token"].get("default")
    assert api.remote(found["show"])(flag=True, token=masked) == "True real"
    assert api.remote(found["show"]).spawn(flag=2).result() == "2 real"
    with pytest.raises(zmesh.InvalidArguments, match=r"argument `stay`: .*null"):
        api.remote(found["book"])(guest={"fullName": "Ann"}, stay=None)


def test_discovered_method_of_an_actor_can_be_bound_to_a_key(local_mesh):
    local_mesh.serve(Diary)
    (info,) = local_mesh.functions()
    assert local_mesh.remote(info, key="ann")(text="rain") == "ann noted rain"


def test_reply_that_is_not_json_is_an_error(api, node):
    node.do(node.network.register_agent(None, ["plain"], lambda _: b"hello"))
    with pytest.raises(zmesh.HandlerFailed, match="the reply of plain is not valid JSON"):
        api.remote(zmesh.FunctionInfo(name="plain"))()


def test_steps_with_remotes_keep_the_identities_of_stored_histories(tmp_path):
    remote = zmesh.connect(zmesh.NetworkConfig(home=tmp_path)).remote(weather)
    assert Step(remote, ("Oslo",), {}).identity == b"step \x92\xb4zmesh.BlockingRemote\x91\x92\xa2*0\xc4\x05\xa4Oslo"
    with pytest.raises(zmesh.UsageError, match="serializable"):
        _ = Step(print, (remote,), {}).identity


@pytest.mark.slow
def test_client_that_knows_no_function_waits_while_its_seed_is_silent(tmp_path):
    async def main(seed):
        async with zmesh.AgentNetwork(config(tmp_path, "worker")):
            pass
        settings = config(tmp_path, None, client=True, bootstrap=[seed], preset=None)
        async with zmesh.AgentNetwork(settings) as client:
            listing = asyncio.create_task(client.functions())
            assert not await client.wait_for_news()
            assert not (await asyncio.wait([listing], timeout=0.5))[0]
            async with zmesh.AgentNetwork(config(tmp_path, "worker")) as worker:
                await worker.serve(weather)
                assert [info.name for info in await listing] == ["weather"]

    with socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(main(f"tcp://127.0.0.1:{silent.getsockname()[1]}"))
