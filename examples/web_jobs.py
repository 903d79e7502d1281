"""A Flask application with background jobs. They outlive the web server, and the workers too.

zmesh-node --agent examples/web_jobs.py                  # the workers, as many as you like
flask --app examples/web_jobs.py run                     # or gunicorn
curl -L localhost:5000/reports --form topic=tides        # starts a job, and shows its status
curl localhost:5000/reports/ID                           # later: its progress, and then its result
"""

import time

import flask
from flask.typing import ResponseReturnValue

import zmesh

CHAPTERS = ("causes", "effects", "future")


def write_chapter(topic: str, title: str) -> str:
    time.sleep(0.2)  # This simulates slow work that should not be repeated after a crash.
    return f"The {title} of {topic}."


@zmesh.function(durable=True, concurrency=4, retries=3)
async def report(context: zmesh.Context, topic: str) -> str:
    """Write a report, chapter by chapter."""
    chapters = []
    for number, title in enumerate(CHAPTERS):
        context.progress(number / len(CHAPTERS), title)
        chapters.append(await context.step(write_chapter, topic, title))
    return " ".join(chapters)


app = flask.Flask(__name__)
reports = zmesh.connect().remote(report)


@app.post("/reports")
def start() -> ResponseReturnValue:
    job = reports.spawn(flask.request.form["topic"])
    return flask.redirect(f"/reports/{job.id}", 303)


@app.get("/reports/<job_id>")
def show(job_id: str) -> ResponseReturnValue:
    job = reports.job(job_id)
    status = job.status()
    if status.state == "done":
        return {"id": job.id, "state": status.state, "report": job.result()}
    return {"id": job.id, "state": status.state, "text": status.error_text or status.obstacle or status.text}


@app.errorhandler(zmesh.NetworkError)
def show_error(error: Exception) -> ResponseReturnValue:
    return {"error": str(error)}, 404 if isinstance(error, zmesh.UsageError) else 503
