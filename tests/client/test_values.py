"""Random values of random types arrive exactly from clients and from the command line."""

import asyncio
import dataclasses
import json
import sys
import types

import zmesh
from tests.support.real_meshes import config
from tests.support.typed_values import cases, exactly
from tests.tools.programs import node_here, run_via_node
from zmesh.functions.signatures import Signature


@dataclasses.dataclass
class Credit:
    cents: int


@dataclasses.dataclass
class Debit:
    cents: int


async def book(entry: Credit | Debit) -> int:
    return entry.cents if isinstance(entry, Credit) else -entry.cents


def test_value_arrives_exactly_from_a_client(worker, mesh):
    served = [case for case in cases("client", 24) if not case.is_ambiguous]
    worker.serve(*(case.function for case in served))
    for case in served:
        for value in case.values:
            assert exactly(mesh.remote(case.function)(value)) == exactly(case.arrived[-1]) == exactly(value)


def test_instance_keeps_its_class_in_a_call_by_name(worker):
    async def call():
        async with zmesh.AsyncClient(config(worker.home, None)) as client:
            return await client.remote("book")(entry=Debit(3))

    worker.serve(book)
    with zmesh.connect(config(worker.home, None)) as mesh:
        assert (mesh.remote("book")(entry=Debit(1)), mesh.remote("book")(Debit(2))) == (-1, -2)
    assert asyncio.run(call()) == -3


def test_value_arrives_exactly_from_the_command_line(tmp_path, monkeypatch):
    served = list(cases("shell", 16, for_json=True))
    module = types.ModuleType("users_values")
    for case in served:
        case.function.__module__ = module.__name__
        setattr(module, case.name, case.function)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with node_here(tmp_path, "--agent", module.__name__):
        for case in served:
            signature = Signature(case.function)
            value = case.values[0]
            word = f"value:={signature.write_result(value, as_json=True).decode()}"
            done = run_via_node("call", case.name, word, "--json", home=tmp_path)
            assert (done.returncode, done.stderr) == (0, b"")
            assert exactly(case.arrived[-1]) == exactly(value)
            result = json.dumps({"value": json.loads(done.stdout)["result"]}).encode()
            assert exactly(signature.read_arguments(result)["value"]) == exactly(value)
