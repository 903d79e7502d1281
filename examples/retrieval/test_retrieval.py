from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from retrieval import index_document, ingest, lifespan, model, search, transaction
from web import app

import zmesh

pytest_plugins = ["zmesh.testing.plugin"]


@pytest.fixture
def web(local_mesh, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("documents").mkdir()
    Path("documents/food.md").write_text("Bake the bread for an hour.\n\nBoil the pasta.")
    Path("documents/pets.md").write_text("Cats sleep all day.")
    local_mesh.serve(search, index_document, ingest, middleware=[transaction], lifespan=lifespan)
    with TestClient(app) as client:
        yield client


def test_search_follows_the_documents(web, local_mesh):
    job_id = web.post("/ingests").json()["id"]
    assert local_mesh.remote(ingest).job(job_id).result(timeout_s=60) == 3
    assert web.get(f"/ingests/{job_id}").json()["state"] == "done"
    query = "cats" if model.name == "words" else "tired kitten"
    assert web.get("/search", params={"q": query}).json()[0]["text"] == "Cats sleep all day."

    Path("documents/pets.md").unlink()
    local_mesh.remote(ingest).spawn().result(timeout_s=60)
    assert [hit["path"] for hit in web.get("/search?q=cats").json()] == ["documents/food.md"] * 2


def test_bad_requests_are_refused(web, local_mesh):
    assert web.get("/ingests/unknown").status_code == 404
    assert web.get("/search?q=cats&top=0").status_code == 422
    with pytest.raises(zmesh.InvalidArguments, match="outside"):
        local_mesh.remote(index_document)("documents/../index.db")
