"""A caller that handles the error of a call frees its local variables without the cycle collector."""

from contextlib import suppress

import pytest

import zmesh
from tests.client.apis import EVERY_KIND
from tests.support.memory import (
    Image,  # a fixture
    freed,
    plain,
)
from tests.support.real_meshes import PATIENCE_S


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_handled_error_does_not_keep_the_frame_of_its_caller(api, api_kind, node):
    def call_blocking():
        _image = Image()
        with suppress(zmesh.HandlerFailed):
            api.remote(plain)()

    async def call():
        _image = Image()
        with suppress(zmesh.HandlerFailed):
            await api.target.remote(plain)()

    node.serve(plain)
    if api_kind.startswith("blocking"):
        call_blocking()
    else:
        node.do(call())
    node.do(freed("the caller", PATIENCE_S))
