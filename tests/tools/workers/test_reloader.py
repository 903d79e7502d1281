"""New code: ``--reload`` beside running work, and SIGHUP after a link has been switched."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

import zmesh
from tests.tools.programs import DEFAULT_TIMES, PATIENCE_S, ROOT, Program, command, config_of, soon
from tests.tools.workers.applications import call, events, notes, supervisor, write_app
from zmesh.errors import ConfigurationError
from zmesh.tools.workers.reloader import WorkingDirectory, changed_files

ENDLESS = """
from collections.abc import AsyncIterator

@zmesh.lifespan
async def lifespan(network):
    note(f"start {VERSION}")
    if VERSION == 2:
        await until("go")
    yield
    note(f"stop {VERSION}")

@zmesh.function
async def ticks() -> AsyncIterator[int]:
    yield 1
    await until("never")

@zmesh.function
async def block() -> None:
    note("blocked")
    time.sleep(1000)
"""


@pytest.mark.slow
def test_calls_wait_for_a_reload_which_does_not_wait_for_a_stream(tmp_path: Path) -> None:
    write_app(tmp_path, ENDLESS)
    with supervisor(tmp_path, 1, "--reload", "--grace-period-s", "600") as node:
        node.event("banner")
        with zmesh.connect(config_of(tmp_path)) as mesh:
            ticks = mesh.remote("ticks")()
            next(ticks)
            write_app(tmp_path, ENDLESS, version=2)
            soon(lambda: notes(tmp_path) == ["start 1", "stop 1", "start 2"], "the worker is not replaced")
            with pytest.raises(zmesh.NetworkError):
                next(ticks)
            assert "workers.reloading" in mesh.registry.agents("echo")[0].metadata
            (tmp_path / "go").touch()
            assert mesh.remote("whoami", timeout_s=PATIENCE_S)()[2] == 2
            soon(lambda: not mesh.registry.agents("echo")[0].metadata, "the reload does not end")


@pytest.mark.slow
def test_a_reload_kills_a_worker_whose_loop_is_blocked(tmp_path: Path) -> None:
    write_app(tmp_path, ENDLESS)
    with supervisor(tmp_path, 1, "--reload", "--hang-timeout-s", "0", more=DEFAULT_TIMES) as node:
        node.event("banner")
        with Program(command("zmesh", "call", "block", "--timeout", "60"), home=tmp_path):
            soon(lambda: "blocked" in notes(tmp_path), "the call does not start")
            write_app(tmp_path, version=3)
            assert node.event("worker_stopped")["reason"] == "delayed the reload: killed"
        events(node, "worker_started", 2)
        assert call(tmp_path, "whoami")[2] == 3


def test_a_directory_that_cannot_be_watched_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def watch() -> None:
        async with asyncio.timeout(PATIENCE_S):
            await anext(changed_files([tmp_path]))

    monkeypatch.setenv("WATCHFILES_FORCE_POLLING", "1")
    (tmp_path / "loop").symlink_to(tmp_path)
    with pytest.raises(ConfigurationError, match=r"--reload cannot watch .*loop"):
        asyncio.run(watch())


def deploy(root: Path, version: int, link: str = "current") -> Path:
    release = root / "releases" / str(version)
    (release / "src").mkdir(parents=True)
    write_app(release / "src", version=version)
    (root / "next").symlink_to(release)
    (root / "next").replace(root / link)
    return release


@pytest.mark.slow
def test_sighup_follows_a_switched_link_without_pwd(tmp_path: Path) -> None:
    deploy(tmp_path, 1)
    variables = {"ZMESH_HOME": str(tmp_path), "PWD": "", "PYTHONPATH": f"{ROOT}:src"}
    with supervisor(tmp_path / "current", 1, more=variables) as node:
        node.event("banner")
        for version in (2, 3):
            deploy(tmp_path, version)
            node.signal(signal.SIGHUP)
            events(node, "workers_restarted", version - 1)
            assert call(tmp_path, "whoami")[2] == version


@pytest.mark.parametrize(
    ("link", "pwd", "mode", "version"),
    [("live", "live/src", 0o700, 2), ("current", "", 0o700, 2), ("live", "", 0o700, 1), ("current", "", 0o1777, 1)],
)
def test_the_link_is_the_one_in_pwd_or_is_named_current(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, link: str, pwd: str, mode: int, version: int
) -> None:
    tmp_path.chmod(mode)
    first = deploy(tmp_path, 1, link) / "src"
    monkeypatch.chdir(first)
    monkeypatch.setenv("PWD", str(tmp_path / pwd))
    monkeypatch.setattr(sys, "prefix", f"{first}/venv")
    monkeypatch.setattr(sys, "path", [f"{first}/lib", f"{first}/venv/lib", *sys.path])
    directory = WorkingDirectory.find()
    deploy(tmp_path, 2, link)
    directory.enter()
    assert Path.cwd() == tmp_path / f"releases/{version}/src"
    assert sys.path[:2] == [f"{Path.cwd()}/lib", f"{first}/venv/lib"]


def test_a_link_that_leads_nowhere_is_explained(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="Point the link at a release"):
        WorkingDirectory(os.getcwdb(), bytes(tmp_path / "current")).enter()
