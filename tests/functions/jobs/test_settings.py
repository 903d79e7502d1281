"""A bad schedule or limit is refused at ``serve``, with the reason."""

import dataclasses

import pytest

import zmesh
from tests.support.meshes import simulated
from zmesh.functions.jobs.settings import StartRate

pytestmark = pytest.mark.computes


@dataclasses.dataclass
class Invoice:
    customer: str


REFUSALS = [
    ({"schedule": "61 * * * *"}, "bad minute"),
    ({"schedule": "61 0 3 * * *"}, "bad second"),
    ({"schedule": "every day"}, "wrong number of fields"),
    ({"schedule": ""}, "wrong number of fields"),
    ({"schedule": "0 0 30 2 *"}, "would never run"),
    ({"schedule": "0 0 */40 2 MON#5"}, "matches no date"),
    ({"schedule": 60}, "must be a string"),
    ({"schedule": "@daily"}, "give the parameter invoice a default"),
    ({"schedule": "@daily", "timezone": "america/new york"}, "write 'America/New_York'"),
    *[({"schedule": "@daily", "timezone": each}, "not a time zone") for each in ("", "../x", "Europe", "localtime", 2)],
    ({"schedule": "@daily", "timezone": "PST"}, "in the form 'Area/City'"),
    ({"timezone": "UTC"}, "add schedule="),
    *[({"rate_limit": each}, "such as '60/minute'") for each in (60, "60", "0/s", "-1/s", "1.5/s", "1/0s", "1/ms")],
    ({"rate_limit": "60001/m"}, "above 1,000 per second"),
    ({"concurrency_key": "customer"}, "no parameter 'customer': use one of invoice"),
    ({"concurrency_key": "invoice.client"}, "invoice has no field 'client': use one of customer"),
    ({"concurrency_key": "invoice.customer.id"}, "pass the key as a parameter"),
    ({"concurrency_key": len}, "must be the name of a parameter"),
    ({"concurrency_per_key": 2}, "needs a concurrency_key"),
    *[({"concurrency_key": (), "concurrency_per_key": each}, "from 1 to 1,000") for each in (0, 1001, True, "2")],
    *[({"time_limit_s": each}, "positive, finite") for each in (0, float("nan"), "5")],
    ({"time_limit_s": 1.8e9}, "more than 10 years"),
]


@simulated
async def test_a_bad_schedule_or_limit_is_refused_before_the_function_is_announced(mesh):
    def bill(invoice: Invoice | None) -> None:
        pass

    node = await mesh.node("worker")
    for options, reason in REFUSALS:
        declared = zmesh.function(durable=True, **options)(bill)
        with pytest.raises(zmesh.UsageError, match=f"^bill: .*{reason}"):
            await node.serve(declared)
    assert await node.functions() == []
    await node.serve(zmesh.function(durable=True, concurrency_key="invoice.customer", concurrency_per_key=1000)(bill))
    assert await (await node.remote(bill).spawn(None)).result() is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1000/s", (1000, 1)),
        ("60000/m", (60000, 60)),
        (" 60 per Minute ", (60, 60)),
        ("5 / 10 seconds", (5, 10)),
        ("1/2h", (1, 7200)),
        ("7/day", (7, 86400)),
    ],
)
def test_a_rate_is_read_as_people_write_it(text, expected):
    assert StartRate.parse(text) == expected
