"""Connections to nodes that cannot be dialled, through a member that forwards bytes (docs/design/21-relays.md)."""
