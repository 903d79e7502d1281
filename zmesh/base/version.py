"""The version of zmesh, which pyproject.toml reads from here, and that of the protocols between its processes."""

from typing import Final

__all__ = ["PROTOCOL_VERSION", "__version__", "describe_mismatch", "release_of"]

__version__ = "0.12.0"

# One number versions the control plane, the data plane, and the sockets of clients, commands and workers. Release 0.N
# speaks version N, and refuses every other.
PROTOCOL_VERSION: Final = 12
# Lower numbers do not identify a release.
_FIRST_NUMBERED_RELEASE: Final = 12


def release_of(protocol_version: int) -> str:
    """Return the release that speaks a protocol version, such as "0.12"."""
    if protocol_version < _FIRST_NUMBERED_RELEASE:
        return "0.11 or earlier"
    return f"0.{protocol_version}"


def describe_mismatch(peer: str, peer_version: int, own: str) -> str:
    """Explain why two processes refuse each other, with the upgrade step.

    ``peer`` and ``own`` name the other process and this one, such as "machine desk" and "this client". ``peer_version``
    is the other's protocol version.
    """
    outdated = peer if peer_version < PROTOCOL_VERSION else own
    newest = release_of(max(peer_version, PROTOCOL_VERSION))
    return (
        f"{peer} runs zmesh {release_of(peer_version)}, but {own} runs {release_of(PROTOCOL_VERSION)}, and a mesh runs "
        f"one version. To upgrade {outdated}: stop zmesh, install {newest}, and start it again"
    )
