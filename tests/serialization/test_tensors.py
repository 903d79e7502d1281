"""The error for a PyTorch tensor says how to send it. PyTorch is too large to install, so a class has its name."""

import numpy as np
import pytest

import zmesh
from tests.support.meshes import simulated

Tensor = type("Tensor", (), {"__module__": "torch"})
ADVICE = r"tensor\.numpy\(force=True\)"


class Parameter(Tensor):
    pass


@pytest.mark.parametrize("kind", [Tensor, Parameter])
@simulated
async def test_error_for_a_tensor_names_the_conversion(mesh, kind):
    node, _ = await mesh.pair()
    agent = await node.register_agent(1)
    with pytest.raises(zmesh.UsageError, match=ADVICE):
        zmesh.pack({"weights": [kind()]})
    with pytest.raises(zmesh.UsageError, match=ADVICE):
        node.topic("weights", list[kind])
    with pytest.raises(zmesh.UsageError, match=ADVICE):
        await agent.send(1, kind())
    with pytest.raises(zmesh.NetworkError, match=ADVICE):
        await node.topic("weights", np.ndarray).publish(kind())


def test_other_class_of_that_name_gets_the_general_advice():
    with pytest.raises(zmesh.UsageError, match="use plain values"):
        zmesh.pack(type("Tensor", (), {})())
