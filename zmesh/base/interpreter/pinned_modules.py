"""Lets a long-running process import zmesh's modules on first use, whatever has happened to their files.

An upgrade replaces those files, and a process at its limit of open files cannot read them. So the process keeps the
source of the modules that it has not imported yet, which costs a fraction of the time and memory of importing them.
"""

import functools
import os
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType
from typing import Final

# A node imports nothing from these folders.
SKIPPED_FOLDERS: Final = ("__pycache__", "patterns", "testing")


class _PinnedLoader(SourceFileLoader):
    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self.get_data(path)

    def get_code(self, fullname: str) -> CodeType | None:
        """Use the cached bytecode if the file is unchanged, because compiling takes ten times as long."""
        with suppress(OSError):
            if self.get_data(self.path) == self._source:
                return super().get_code(fullname)
        return self.source_to_code(self._source, self.path)


class _PinnedFinder(dict[str, _PinnedLoader]):
    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return spec_from_file_location(name, self[name].path, loader=self[name]) if name in self else None


@functools.cache
def pin_modules() -> None:
    """Make later imports of zmesh's modules get the source that is on disk now. Only the first call has an effect."""
    root = sys.modules["zmesh"].__path__[0]
    finder = _PinnedFinder()
    for folder, subfolders, files in os.walk(root, followlinks=True):
        subfolders[:] = (each for each in subfolders if each not in SKIPPED_FOLDERS)
        package = "zmesh" + folder.removeprefix(root).replace(os.sep, ".")
        for file in files:
            name = f"{package}.{file.removesuffix('.py')}".removesuffix(".__init__")
            if file.endswith(".py") and name not in sys.modules:
                with suppress(OSError):  # An import of this module reports the error.
                    finder[name] = _PinnedLoader(name, os.path.join(folder, file))
    sys.meta_path.insert(0, finder)
