"""Creates a mesh for a node that has neither a mesh nor a join string."""

from __future__ import annotations

import logging
import os

from zmesh.base.config import NetworkConfig
from zmesh.base.model import now_ms
from zmesh.security.keystore import Keystore

logger = logging.getLogger("zmesh.node")


def create_mesh_if_needed(config: NetworkConfig) -> str | None:
    """Create a mesh, unless the node has one, is about to join one, or is a client.

    Returns the line to log if a mesh was created, or else None. Blocks on the disk, and raises ``KeystoreError``.

    An empty ``ZMESH_JOIN`` often comes from a script that failed to get a join string. It causes only a warning,
    because a mesh's first machine may be started in the same way on purpose.
    """
    if config.join is not None or config.client:
        return None
    was_created = Keystore(config.home, config.mesh_name).ensure(now_ms())
    if not was_created:
        return None
    join = os.environ.get("ZMESH_JOIN")
    if join is not None and not join.strip():
        logger.warning(
            "ZMESH_JOIN is set but empty, so this machine has created its own mesh: to join an existing one, set it "
            "to a join string from `zmesh invite`, and restart"
        )
    return f"created the mesh {config.mesh_name!r} in {config.home}"
