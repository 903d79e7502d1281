"""With this folder on ``PYTHONPATH``, Python refuses to import the packages above the core."""

import sys


class CoreOnlyFinder:
    def find_spec(self, name, path=None, target=None):
        if name in ("zmesh.functions", "zmesh.gateway"):
            raise ImportError(f"{name} is refused: the core must not load it (see ARCHITECTURE.md)")


sys.meta_path.insert(0, CoreOnlyFinder())
