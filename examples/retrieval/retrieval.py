"""Semantic search over documents/**/*.md. Run: zmesh-node --agent retrieval --workers 2"""

import asyncio
import json
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from contextvars import ContextVar
from pathlib import Path

import numpy as np
from embedding import Model

import zmesh

model = Model()
database: ContextVar[sqlite3.Connection] = ContextVar("database")


@zmesh.lifespan
async def lifespan(network: zmesh.AgentNetwork) -> AsyncIterator[None]:
    await asyncio.to_thread(model.load)
    with closing(sqlite3.connect("index.db")) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS passages (path TEXT, text TEXT, vector BLOB)")
    yield


@zmesh.middleware
def transaction(call: zmesh.CallInfo) -> Iterator[None]:
    with closing(sqlite3.connect("index.db", timeout=30)) as connection, connection:
        database.set(connection)
        yield


@zmesh.function(concurrency=4)
def search(query: str, top: int = 3) -> list[dict[str, str]]:
    wanted = model.embed(query)
    rows = database.get().execute("SELECT path, text, vector FROM passages").fetchall()
    rows.sort(key=lambda row: -float(np.frombuffer(row[2], np.float32) @ wanted))
    return [{"path": path, "text": text} for path, text, _ in rows[:top]]


@zmesh.function(durable=True, retries=3, concurrency=1, rate_limit="600/minute", concurrency_key="path")
def index_document(path: str) -> int:
    if not Path(path).resolve().is_relative_to(Path("documents").resolve()):
        raise zmesh.InvalidArguments(f"{path!r} is outside documents/")
    paragraphs = [text.strip() for text in Path(path).read_text("utf-8", "replace").split("\n\n")]
    rows = [(path, text, model.embed(text).tobytes()) for text in paragraphs if text]
    database.get().execute("DELETE FROM passages WHERE path = ?", [path])
    database.get().executemany("INSERT INTO passages VALUES (?, ?, ?)", rows)
    return len(rows)


def list_documents() -> list[str]:
    return sorted(str(path) for path in Path("documents").rglob("*.md"))


def keep_only(paths: list[str]) -> None:
    statement = "DELETE FROM passages WHERE path NOT IN (SELECT value FROM json_each(?))"
    database.get().execute(statement, [json.dumps(paths)])


@zmesh.function(durable=True, schedule="30 2 * * *", timezone="Europe/Berlin", concurrency_key=(), time_limit_s=3600)
async def ingest(context: zmesh.Context) -> int:
    paths = await context.step(list_documents)
    jobs = [await context.network.remote(index_document).spawn(path) for path in paths]
    passages = 0
    for done, job in enumerate(jobs, 1):
        passages += await job.result()
        context.progress(done / len(jobs), f"{done} of {len(jobs)} documents")
    await context.step(keep_only, paths)
    return passages
