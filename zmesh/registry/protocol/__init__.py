"""Membership of up to 10,000 nodes, as a sequence of views that all nodes share (docs/spec/06-membership.md)."""

__all__: list[str] = []
