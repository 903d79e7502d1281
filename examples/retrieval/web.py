"""The HTTP front end, which loads no model. Run: uvicorn web:app"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import PositiveInt
from retrieval import ingest, search

import zmesh

mesh = zmesh.AsyncClient()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with mesh:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/search")
async def find(q: str, top: PositiveInt = 3) -> list[dict[str, str]]:
    return await mesh.remote(search, idempotent=True)(q, top)


@app.post("/ingests", status_code=202)
async def start_ingest() -> dict[str, str]:
    return {"id": (await mesh.remote(ingest).spawn()).id}


@app.get("/ingests/{job_id}")
async def ingest_status(job_id: str) -> dict[str, object]:
    return (await mesh.remote(ingest).job(job_id).status()).to_dict()


@app.exception_handler(zmesh.NetworkError)
async def mesh_error(request: Request, error: zmesh.NetworkError) -> JSONResponse:
    return JSONResponse({"detail": type(error).__name__}, zmesh.http_status(error))
