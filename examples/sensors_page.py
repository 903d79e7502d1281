"""A FastAPI page shows the readings of sensors.py as they are published, with server-sent events.

zmesh-node
python examples/sensors.py measure
uvicorn --app-dir examples --timeout-graceful-shutdown 1 sensors_page:app       # then open http://localhost:8000
"""

from collections.abc import AsyncIterator

import msgspec
from fastapi import FastAPI
from fastapi.responses import HTMLResponse, StreamingResponse
from sensors import Reading

import zmesh

PAGE = """<!doctype html>
<title>Sensors</title>
<ul></ul>
<script>
  const rows = new Map();
  new EventSource("events").onmessage = (message) => {
    const { topic, value: reading } = JSON.parse(message.data);
    if (!rows.has(topic)) rows.set(topic, document.querySelector("ul").appendChild(document.createElement("li")));
    rows.get(topic).textContent = `${topic}: ${reading.value} ${reading.unit}`;
  };
</script>
"""
app = FastAPI()
readings = zmesh.AsyncClient().topic("sensors.>", Reading)


@app.get("/")
async def page() -> HTMLResponse:
    return HTMLResponse(PAGE)


async def lines() -> AsyncIterator[bytes]:
    """Yield the readings as server-sent events.

    With ``newest=True``, a slow browser skips readings instead of slowing the sensors down.
    """
    async with readings.subscribe(newest=True, last_values=True) as events:
        async for event in events:
            yield b"data: %b\n\n" % msgspec.json.encode(event)


@app.get("/events")
async def stream() -> StreamingResponse:
    return StreamingResponse(lines(), media_type="text/event-stream")
