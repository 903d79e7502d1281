"""The wire format: encoding of frames, their limits and versions. The specification is docs/spec/."""

__all__: list[str] = []
