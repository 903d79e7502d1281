"""A Flask application leaves its heavy work to workers on any machine of the mesh.

zmesh-node --agent examples/web_app.py                  # the workers, as many as you like
gunicorn --chdir examples --workers 4 web_app:app       # or: flask --app examples/web_app.py run
curl 'localhost:8000/keywords?top=2' --form text='the sea, the sea, the open sea'
"""

from collections import Counter
from dataclasses import dataclass
from typing import Annotated

import flask
import msgspec

import zmesh


@dataclass
class Keyword:
    word: str
    count: int


@zmesh.function
def keywords(text: str, top: Annotated[int, msgspec.Meta(ge=1, le=100)] = 5) -> list[Keyword]:
    """The most frequent words of a text."""
    words = (word.strip(".,;:!?").lower() for word in text.split())
    return [Keyword(word, count) for word, count in Counter(words).most_common(top)]


app = flask.Flask(__name__)
# The client connects lazily, at the first call.
find_keywords = zmesh.connect().remote(keywords, timeout_s=10, idempotent=True)


@app.post("/keywords")
def show_keywords() -> flask.Response:
    return flask.jsonify(find_keywords(flask.request.form["text"], top=flask.request.args.get("top", 5, type=int)))


@app.errorhandler(zmesh.NetworkError)
def show_error(error: zmesh.NetworkError) -> tuple[dict[str, str], int]:
    return {"error": str(error)}, 422 if isinstance(error, zmesh.InvalidArguments) else 503
