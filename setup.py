"""Builds a checkout that has no symbolic links. All other settings are in pyproject.toml and setup.cfg.

Git for Windows checks out the links zmesh/patterns and zmesh/tools as text files. The build then takes these two
packages from the directories at the top.
"""

from pathlib import Path

from setuptools import setup

unlinked = {f"zmesh.{name}": name for name in ("patterns", "tools") if Path("zmesh", name).is_file()}
setup(package_dir={"": ".", **unlinked})
