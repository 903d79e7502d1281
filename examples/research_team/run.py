"""Run the research agents on a temporary three-node mesh, and serve their web UI: ``python run.py [PORT]``."""

import asyncio
import os
import signal
import sys
import tempfile
import threading
from contextlib import suppress
from http.server import ThreadingHTTPServer
from pathlib import Path
from subprocess import DEVNULL

import uvicorn
from fastapi import FastAPI, Header, responses, sse
from scripted_model import ScriptedModel

import zmesh

HERE = Path(__file__).parent
NODES = ("researcher", "critic", "writer")
home = tempfile.TemporaryDirectory()
os.environ.update(ZMESH_HOME=home.name, ZMESH_LISTEN="tcp://127.0.0.1:0", ZMESH_MDNS="0")
os.environ.update(OPENAI_AGENTS_DISABLE_TRACING="1", PYDANTIC_AI_NO_BANNER="1", PYDANTIC_AI_NO_VERSION_CHECK="1")
mesh = zmesh.AgentNetwork()
app = FastAPI()
app.get("/")(lambda: responses.FileResponse(HERE / "page.html"))


@app.post("/reports")
async def start(question: str) -> str:
    return (await mesh.remote("report").spawn(question=question)).id


@app.get("/reports/{job_id}", response_class=sse.EventSourceResponse)
async def follow(job_id: str, last_event_id: int = Header(0)):
    async for item in mesh.remote("report").job(job_id).stream(after=last_event_id):
        yield sse.ServerSentEvent(id=str(item.position), data={"text": item.value, "supersedes": item.supersedes})


@app.post("/reports/{job_id}")
async def decide(job_id: str, approved: bool) -> None:
    await mesh.remote("report").job(job_id).answer(approved, question_id="approval", early=True)


async def keep_running(name: str) -> None:
    command = [Path(sys.executable).with_name("zmesh-node"), f"--name={name}", "--agent=team", f"--agent={name}"]
    while True:
        node = await asyncio.create_subprocess_exec(*command, cwd=HERE, stdin=DEVNULL, stdout=DEVNULL)
        print(f"The {name} is process {node.pid}, and is restarted after kill -9.", flush=True)
        try:
            if await node.wait() > 0:
                raise RuntimeError(f"the {name} has failed: see its error above")
        except asyncio.CancelledError:
            node.kill()
            await node.wait()
            raise


async def main(port: str = "8000") -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if "OPENAI_BASE_URL" not in os.environ:
        print("OPENAI_BASE_URL is not set, so the agents use a scripted model instead of a real one.")
        model = ThreadingHTTPServer(("127.0.0.1", 0), ScriptedModel)
        model.handle_error = lambda *_: None  # Print no traceback when a killed node drops its connection.
        threading.Thread(target=model.serve_forever, daemon=True).start()
        os.environ.update(OPENAI_BASE_URL=f"http://127.0.0.1:{model.server_port}/v1", OPENAI_MODEL="scripted")
    os.environ.setdefault("OPENAI_API_KEY", "unused")
    async with mesh, asyncio.TaskGroup() as group:
        for name in NODES:
            group.create_task(keep_running(name))
        while len(mesh.registry.agents("library.search")) < len(NODES):  # noqa: ASYNC110  # Every node serves it.
            await asyncio.sleep(0.2)
        await uvicorn.Server(uvicorn.Config(app, port=int(port), timeout_graceful_shutdown=1)).serve()


with home, suppress(KeyboardInterrupt):
    asyncio.run(main(*sys.argv[1:]))
