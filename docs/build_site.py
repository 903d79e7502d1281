"""Build the manual as a site in ``build/site``, with Zensical: ``make site``. A broken link fails the build.

The pages link to examples and source files by relative paths, so that the links work in the repository. The site is
therefore built from a copy of ``docs/``, in which each such file has a page below ``source/``.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

DOCS: Final = Path(__file__).resolve().parent
ROOT: Final = DOCS.parent
COPY: Final = ROOT / "build" / "site-source"  # ``docs_dir`` in mkdocs.yml
# Code comes first, so that what looks like a link inside it is skipped.
CODE_OR_LINK: Final = re.compile(r"^```.*?^```$|`[^`\n]*`|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.M | re.S)
LANGUAGES: Final = {".py": "python", ".service": "ini", ".yml": "yaml", ".js": "javascript"}
STATE_DIAGRAM: Final = re.compile(r"^```mermaid\nstateDiagram-v2\n(.*?)^```$", re.M | re.S)
TRANSITION: Final = re.compile(r"(\S+) --> (\w+)(?:: (.*?)(?: / (.*))?)?$", re.M)
NOT_SEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n"


def _is_on_site(path: Path) -> bool:
    return path.is_relative_to(DOCS) and path.is_file() and path.suffix != ".py"


def _location(path: Path) -> Path:
    """Where the site has a file or a directory of the repository."""
    if _is_on_site(path):
        return path
    return DOCS / "source" / f"{path.relative_to(ROOT).as_posix().removesuffix('.md').replace('.', '-')}.md"


def _markdown_of(path: Path) -> str:
    title = f"{NOT_SEARCHED}# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if each.is_file() and not each.name.startswith("."))
        return title + "".join(f"- [`{name}`]({path.name}/{name})\n" for name in names)
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return text
    return f"{title}`````{LANGUAGES.get(path.suffix, path.suffix.removeprefix('.'))}\n{text}\n`````\n"


def _rewritten(text: str, path: Path, linked: list[Path]) -> str:
    """A page with links to the locations on the site. Files that need a page of their own are added to ``linked``."""

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = Path(os.path.normpath(path.parent / match["path"]))
        if not target.exists():
            return match[0]
        if not _is_on_site(target) and target not in linked:
            linked.append(target)
        return f"]({os.path.relpath(_location(target), _location(path).parent)}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, text)


def _transition_table(diagram: re.Match[str]) -> str:
    """A state diagram as a table. GitHub draws Mermaid, but the site would have to load it from another host."""
    rows = ["| State | Event | Action | Next state |", "|---|---|---|---|"]
    for state, next_state, event, action in TRANSITION.findall(diagram[1]):
        rows.append(f"| {state.replace('[*]', '(start)')} | {event} | {action} | {next_state} |")
    return "\n".join(rows)


def _write(path: Path, text: str) -> None:
    copy = COPY / _location(path).relative_to(DOCS)
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(STATE_DIAGRAM.sub(_transition_table, text), encoding="utf-8")


def main() -> int:
    """Copy the pages, add a page for each linked file, and run Zensical."""
    shutil.rmtree(COPY, ignore_errors=True)
    shutil.copytree(DOCS, COPY, ignore=shutil.ignore_patterns("*.py", "__pycache__"))
    linked: list[Path] = []
    for page in sorted(DOCS.rglob("*.md")):
        _write(page, _rewritten(page.read_text(encoding="utf-8"), page, linked))
    for path in linked:  # it grows meanwhile
        text = _markdown_of(path)
        _write(path, _rewritten(text, path, linked) if path.is_dir() or path.suffix == ".md" else text)
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--clean", "--strict"], cwd=ROOT)


if __name__ == "__main__":
    sys.exit(main())
