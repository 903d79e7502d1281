"""Component: the nodes of the mesh, and their agents."""

from zmesh.base.moved import former_names

__getattr__ = former_names(__name__, "zmesh", "Registry")
