"""Creates a mesh for a node that has neither a mesh nor a join string."""

from __future__ import annotations

import os

from zmesh.base.config import NetworkConfig
from zmesh.base.model import now_ms
from zmesh.errors import ConfigurationError
from zmesh.security.keystore import Keystore


def create_mesh_if_needed(config: NetworkConfig) -> str | None:
    """Create a mesh, unless the node has one, is about to join one, or is a client.

    Returns the line to log if a mesh was created, or else None. Blocks on the disk, and raises ``KeystoreError``.

    Raises ``ConfigurationError`` instead of creating a mesh if ``ZMESH_JOIN`` is empty, as it is after a script has
    failed to get a join string.
    """
    if config.join is not None or config.client:
        return None
    keystore = Keystore(config.home, config.mesh_name)
    join = os.environ.get("ZMESH_JOIN")
    if join is not None and not join.strip() and not keystore.exists():
        raise ConfigurationError(
            f"ZMESH_JOIN is set but empty, and there is no mesh {config.mesh_name!r} in {config.home}: to join a mesh, "
            "set it to a join string from `zmesh invite`. To create a new mesh, unset it, or run `zmesh init` first"
        )
    if not keystore.ensure(now_ms()):
        return None
    return f"created the mesh {config.mesh_name!r} in {config.home}"
