"""``zmesh.connect()``: the functions of the mesh for code without asyncio (docs/design/17-blocking-client.md)."""
