"""The module that the workers of ``compose.yaml`` and ``kubernetes.yaml`` serve. Replace it with your application."""

import socket

import zmesh


@zmesh.function
def greet(name: str) -> str:
    """Greet someone, and say which container has answered."""
    return f"Hello {name}, from {socket.gethostname()}"
