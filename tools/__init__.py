"""The programs ``zmesh-node`` and ``zmesh``.

The directory is ``tools/`` at the top of the repository, but can only be imported as ``zmesh.tools``, so that it never
shadows a user's own module ``tools``.
"""

__all__: list[str] = []

if not __name__.startswith("zmesh."):
    raise ImportError("import zmesh.tools instead: this directory is a part of zmesh, not a package by itself")
