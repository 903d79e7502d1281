"""``zmesh.connect()``: the functions of the mesh for code without asyncio (docs/design/18-blocking-client.md)."""
