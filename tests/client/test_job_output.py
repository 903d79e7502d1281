"""``Job.stream`` behaves alike on all three APIs."""

import pytest

import zmesh
from tests.client.apis import EVERY_KIND


@zmesh.function(durable=True)
async def parrot(context: zmesh.Context) -> None:
    for number in range(3):
        context.emit({"heard": await context.input("What?", id=str(number)), "large": 2**70})


@pytest.mark.parametrize("api_kind", EVERY_KIND)
def test_a_stream_continues_after_its_node_has_restarted(api, node, api_kind):
    node.serve(parrot)
    job = api.remote(parrot).spawn()
    items = job.stream()
    for number, word in enumerate("abc"):
        job.answer(word, question_id=str(number), early=True)
        assert next(items) == zmesh.JobOutput(number + 1, {"heard": word, "large": 2**70}, "", [])
        if api_kind in ("blocking", "async"):
            node.stop_accepting()
            node.accept()
            job.status()
    assert list(items) == []
    assert [item.position for item in job.stream(after=1)] == [2, 3]
    with pytest.raises(zmesh.UnknownJob):
        next(api.remote(parrot).job("nothing").stream())
