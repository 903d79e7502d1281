"""The pages tell the truth, as far as a program can tell.

Links, paths, names, options, variables and commands exist; the programs and snippets run, and print what is said.
The arguments of zmesh's commands in ``sh`` blocks are parsed here. test_transcripts.py runs the ``python`` and
``console`` blocks of the pages that ask for it. A ``py`` block is a fragment, and is not run.
"""

from __future__ import annotations

import argparse
import importlib
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

import zmesh
from tests.project.transcripts import follow_page
from tests.tools.programs import PATIENCE_S, environment
from zmesh.base.config import ALL_SETTINGS, NODE_SETTINGS, read_settings_file
from zmesh.base.sqlite.encryption import KEY_VARIABLE
from zmesh.security.policy.parser import read_policy
from zmesh.tools.cli import shell_parser
from zmesh.tools.framework.options import Parser, add_flags

ROOT = Path(__file__).parents[2]
PAGES = [*ROOT.glob("*.md"), ROOT / "examples/README.md", *(ROOT / "docs").rglob("*.md")]
NAMES = {str(page.relative_to(ROOT)): page for page in PAGES}
CODE = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
MAX_GUIDE_BYTES = 15_000
GENERATED = ("docs/reference/commands.md", "docs/reference/settings.md")
WRITTEN_BY_HAND = [name for name in NAMES if not name.startswith(GENERATED)]


def text_of(name: str) -> str:
    return NAMES[name].read_text(encoding="utf-8")


def blocks(name: str, kind: str) -> list[str]:
    return [code for found, code in CODE.findall(text_of(name)) if found == kind]


# -- what pages name ---------------------------------------------------------------------------------------------------


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)$", CODE.sub("", page.read_text(encoding="utf-8")), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", NAMES)
def test_every_link_leads_somewhere(name: str) -> None:
    page, dead = NAMES[name], []
    for target in re.findall(r"\]\(([^)\s]+)\)", CODE.sub("", text_of(name))):
        path, _, anchor = target.partition("#")
        if "://" in target:
            continue
        found = (page.parent / path).resolve() if path else page
        if not found.exists() or (anchor and anchor not in anchors(found)):
            dead.append(target)
    assert dead == []


def test_the_index_of_the_examples_lists_each_script_and_folder() -> None:
    listed = re.findall(r"^\| \[([\w.]+)", text_of("examples/README.md"), re.MULTILINE)
    examples = [path.name for path in (ROOT / "examples").glob("[a-z]*") if path.is_dir() or path.suffix == ".py"]
    assert sorted(listed) == sorted(examples)


PATHS = re.compile(
    r"(?<![\w/.~-])((?:docs|zmesh|tests|perf|examples|tools|patterns|base|coordinator|functions|gateway|messaging|node"
    r"|registry|security|state|transport)/[\w/.-]*\w)"
)


# What `make bench` makes, and names that only look like paths: of kinds of files, and of keys in an etcd.
NO_PATHS = re.compile(r"perf/results|zmesh/[\w-]+/1|zmesh/MESH-ID/\w+|zmesh/nodes|node/PROCESS/LEASE")


@pytest.mark.parametrize("folder", ["docs/tutorial", "docs/guides"])
def test_pages_of_the_tutorial_and_the_guides_are_short(folder: str) -> None:
    """Limits and edge cases belong in the reference, and a second topic on a second page."""
    sizes = {page.name: page.stat().st_size for page in (ROOT / folder).glob("*.md")}
    assert {name: size for name, size in sizes.items() if size > MAX_GUIDE_BYTES} == {}


def test_every_path_in_pages_and_sources_exists() -> None:
    """In the sources those of pages, which move more often than they are read."""
    missing = []
    for name in WRITTEN_BY_HAND:
        inline = re.findall(r"`([^`\n]+)`", CODE.sub("", text_of(name)))
        for path in [found for each in inline for found in PATHS.findall(each) if not NO_PATHS.fullmatch(found)]:
            if not any((folder / path).exists() for folder in (ROOT, ROOT / "zmesh", ROOT / "tests")):
                missing.append(f"{name}: {path}")
    for folder in ("zmesh", "patterns", "tools", "perf", "tests", "examples"):
        for source in (ROOT / folder).rglob("*.py"):
            for path in re.findall(r"\bdocs/[\w/-]+\.md", source.read_text(encoding="utf-8")):
                if not (ROOT / path).exists():
                    missing.append(f"{source.relative_to(ROOT)}: {path}")
    assert missing == []


OPTIONS_OF_OTHERS = {
    *("--filename", "--from-file", "--for", "--output", "--ignore-daemonsets", "--delete-emptydir-data"),  # of kubectl
    "--selector",  # of kubectl
    *("--upgrade", "--prefer-binary", "--requirement"),  # of pip
    *("--build", "--no-deps", "--project-name", "--rm"),  # of Docker Compose
    *("--no-cache-dir", "--name", "--restart", "--network", "--now", "--system", "--help", "--write-out", "--physical"),
    *(
        "--install",
        "--pid",
        "--timeout-keep-alive",
        "--file",
        "--detach",
        "--scale",
        "--tag",
        "--stop-timeout",
        "--volume",
        "--env",
        "--env-file",
        "--publish",
        "--replicas",
    ),
    *("--bin", "--dep"),  # of cargo, and zig
    *("--endpoints", "--auto-compaction-mode", "--auto-compaction-retention", "--max-txn-ops", "--max-request-bytes"),
    "--client-cert-auth",
    "--quota-backend-bytes",
    *("--prefix", "--zmesh-seeds", "--zmesh-first-seed"),
    *("--transport", "--header", "--url", "--bearer-token-env-var"),  # of assistants
    *("--preload", "--worker-class", "--threads", "--max-requests", "--path"),  # of gunicorn, and openapi-python-client
    *("--editable", "--with", "--concurrency", "--loglevel", "--json", "--data"),  # of pip, uv, celery and curl
    *("--cacert", "--timeout-graceful-shutdown"),  # of curl, and uvicorn
}


def options_of(parser: argparse.ArgumentParser) -> set[str]:
    found = set(parser._option_string_actions)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            found |= {each for one in action.choices.values() for each in options_of(one)}
    return found


def script_options() -> set[str]:
    """Those of the scripts and of ``python -m zmesh.testing``, as their sources name them."""
    sources = [*(ROOT / "perf").rglob("*.py"), ROOT / "zmesh/testing/__main__.py", ROOT / "docs/reference.py"]
    sources += [ROOT / "tests/security/policy/reference.py", ROOT / "tests/crashes/__main__.py"]
    sources += [ROOT / "tests/patterns/checkers/__main__.py"]
    return {
        each for source in sources for each in re.findall(r'"(--[a-z][a-z-]+)"', source.read_text(encoding="utf-8"))
    }


def test_every_option_and_variable_exists() -> None:
    node = Parser(prog="zmesh-node")
    add_flags(node, NODE_SETTINGS)
    known = options_of(node) | options_of(shell_parser()) | script_options() | OPTIONS_OF_OTHERS
    variables = {setting.variable for setting in ALL_SETTINGS} | {KEY_VARIABLE}
    unknown = []
    for name in WRITTEN_BY_HAND:
        text = text_of(name)
        unknown += [f"{name}: {each}" for each in set(re.findall(r"(?<![\w-])(--[a-z][a-z-]+)", text)) - known]
        unknown += [f"{name}: {each}" for each in set(re.findall(r"\bZMESH_[A-Z_]*[A-Z]\b", text)) - variables]
    assert unknown == []


# A file, two attributes of spans, and a logger.
NOT_PYTHON_NAMES = {"zmesh.ack", "zmesh.env", "zmesh.from_agent", "zmesh.from_node", "zmesh.handlers", "zmesh.publish"}
# These are the present and the former logger of the commands.
NOT_PYTHON_NAMES |= {"zmesh.commands", "zmesh.door"}
# These are ZeroMQ services.
NOT_PYTHON_NAMES |= {"zmesh.broadcast", "zmesh.put", "zmesh.register", "zmesh.send", "zmesh.subscribe"}


def exists(path: str) -> bool:
    """Whether the dotted name can be imported, or is an attribute of what can."""
    head, *rest = path.split(".")
    found: Any = importlib.import_module(head)
    for name in rest:
        if not hasattr(found, name):
            if name in getattr(found, "__annotations__", {}):
                return True
            try:
                importlib.import_module(f"{found.__name__}.{name}")
            except AttributeError, ImportError:
                return False
        found = getattr(found, name)
    return True


@pytest.mark.parametrize("name", [name for name in NAMES if not name.startswith("docs/spec/")])
def test_every_name_of_zmesh_exists(name: str) -> None:
    """``zmesh.Agent.send`` wherever it stands, and ``NetworkConfig.zone`` as well."""
    text = text_of(name)
    used = set(re.findall(r"\bzmesh(?:\.\w+)+", text)) - NOT_PYTHON_NAMES
    classes = [each for each in zmesh.__all__ if each[0].isupper()]
    used |= {f"zmesh.{each}" for each in re.findall(rf"(?<![\w.])((?:{'|'.join(classes)})\.\w+)", text)}
    assert [
        each for each in sorted(used) if not re.search(r"\.(md|py|service|js|ts|zig)$", each) and not exists(each)
    ] == []


# -- commands ----------------------------------------------------------------------------------------------------------


def commands(name: str) -> list[list[str]]:
    """The commands of zmesh in the page's ``sh`` blocks, without pipes and redirections."""
    found = []
    for line in "".join(blocks(name, "sh")).replace("\\\n", " ").splitlines():
        words = shlex.split(line, comments=True)
        for stop in ("|", "<", ">", ">>", "&&", "||"):
            words = words[: words.index(stop)] if stop in words else words
        if words and words[0] in ("zmesh", "zmesh-node"):
            found.append(words)
    return found


def test_the_commands_of_the_pages_are_understood() -> None:
    found = [words for name in WRITTEN_BY_HAND for words in commands(name)]
    assert len(found) >= 10
    parsers = {"zmesh": shell_parser(), "zmesh-node": Parser(prog="zmesh-node")}
    add_flags(parsers["zmesh-node"], NODE_SETTINGS)
    for program, *arguments in found:
        parsers[program].parse_args(arguments)


def test_the_settings_file_is_read(tmp_path: Path) -> None:
    (example,) = blocks("docs/reference/command-line.md", "toml")
    (tmp_path / "node.toml").write_text(example, encoding="utf-8")
    assert read_settings_file(str(tmp_path / "node.toml")).keys() == tomllib.loads(example).keys()


# What commands of the prompt alone report: it stands in a ``result``.
OF_THE_PROMPT = {"admit", "drained", "help", "joined", "left_group", "maintenance", "quit", "said"}


def test_every_json_event_is_listed() -> None:
    sources = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "tools").rglob("*.py"))
    events = set(re.findall(r'(?:Report|_in_rows)\(\s*"([a-z_]+)"', sources))
    listed = set(re.findall(r"`([a-z_]+)`", text_of("docs/reference/json-output.md")))
    assert len(events) > 40
    assert sorted(events - listed - OF_THE_PROMPT) == []


def test_the_policies_of_the_manual_are_sound() -> None:
    (shown,) = blocks("docs/guides/access-policy.md", "toml")
    (reference,) = blocks("docs/reference/policy.md", "toml")
    files = sorted((ROOT / "examples/policies").glob("*.toml"))
    assert len(files) == 3
    for text in (shown.encode(), reference.encode(), *(file.read_bytes() for file in files)):
        assert read_policy(text).examples >= 2


# -- programs ----------------------------------------------------------------------------------------------------------


def run_program(directory: Path, code: str, more: dict[str, str] | None = None) -> str:
    """Save a program and run it; what it prints."""
    (directory / "program.py").write_text(code, encoding="utf-8")
    command_line, home = [sys.executable, "program.py"], environment(directory, more)
    done = subprocess.run(
        command_line, cwd=directory, env=home, capture_output=True, text=True, check=False, timeout=PATIENCE_S
    )
    assert done.stderr == ""
    return done.stdout


def test_the_programs_of_the_readme_do_what_it_says(tmp_path: Path) -> None:
    follow_page(NAMES["README.md"], tmp_path)


@pytest.mark.slow
def test_the_collector_of_the_monitoring_guide_exports_the_node(tmp_path: Path) -> None:
    (program,) = blocks("docs/guides/monitoring.md", "python")
    assert run_program(tmp_path, program) == "1\n"
