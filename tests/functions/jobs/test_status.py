"""The public structs of jobs in a web application."""

import asyncio
import json

import fastapi
import httpx
import pydantic
import pytest

import zmesh
from zmesh.gateway.http.rest import json_response

RECORD = zmesh.JobLogRecord(1, "INFO", "shop", "hello")


@pytest.mark.parametrize(
    "value",
    [
        zmesh.JobStatus(state=zmesh.JobState.ASKING, schema={"enum": (1, 2)}, tags={"a": "b"}, fraction=0.5),
        zmesh.JobAttempt(number=1, log=[RECORD]),
        zmesh.JobStep("search", "step", "alpha", 1, 2),
        zmesh.JobCounts(function="f"),
        zmesh.JobSchedule(function="f", cron="* * * * *", timezone="UTC", last_state=zmesh.JobState.DONE),
    ],
    ids=lambda value: type(value).__name__,
)
def test_to_dict_fastapi_and_the_gateway_give_the_same_json(value):
    app = fastapi.FastAPI()

    @app.get("/plain")
    @app.get("/typed", response_model=list[type(value)])
    async def route():
        return [value]

    async def get(path):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as client:
            return (await client.get(path)).json()

    expected = json.loads(json_response(value).body)
    assert repr(value.to_dict()) == repr(expected)
    assert asyncio.run(get("/plain")) == asyncio.run(get("/typed")) == [expected]
    assert all(f'"{name}"' in json.dumps(app.openapi()) for name in expected)
    assert pydantic.TypeAdapter(type(value)).validate_python(expected).to_dict() == expected
