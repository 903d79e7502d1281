"""The optional dependencies of zmesh, the command that installs them, and advice on PyTorch's tensors."""

import importlib.util
import sys
from typing import Final

# This table repeats the extras of pyproject.toml, which is not installed with the package. A test compares the two.
EXTRAS: Final = {
    "discovery": ("aiohttp>=3.14", "dnspython>=2.9"),
    "documents": ("pycrdt>=0.14",),
    "encryption": ("sqlcipher3>=0.6.4",),
    "etcd": ("aiohttp>=3.14",),
    "gateway": ("starlette>=1.11", "uvicorn>=0.59", "httptools>=0.9", "websockets>=17.4"),
    "metrics": ("prometheus-client>=0.27",),
    "reload": ("watchfiles>=1.3",),
}


def install_advice(extra: str) -> str:
    """Return the end of an error message: the shell command that installs an extra for the running interpreter.

    The command names the packages, because zmesh itself is not on PyPI. It names the interpreter, because the ``pip``
    on the user's PATH may belong to another environment, and environments that uv creates have no pip at all.
    """
    # These imports are deferred: every client loads this module, but only an error message needs them.
    import shutil

    from zmesh.base.system import quote_argument, quote_program

    executable = sys.executable or "python3"
    python = quote_program(executable)
    if importlib.util.find_spec("pip") is not None:
        installer = f"{python} -m pip install"
    elif shutil.which("uv") is not None:
        installer = f"uv pip install --python {quote_argument(executable)}"
    else:
        installer = f"{python} -m ensurepip && {python} -m pip install"
    requirements = " ".join(map(quote_argument, EXTRAS[extra]))
    return f"install the '{extra}' extra with: {installer} {requirements}"


def tensor_advice(kind: object) -> str:
    """Say how to send a value of the class ``kind`` if it is a PyTorch tensor. Otherwise, return ""."""
    if any((base.__module__, base.__name__) == ("torch", "Tensor") for base in getattr(kind, "__mro__", ())):
        return "send `tensor.numpy(force=True)`, which is a `numpy.ndarray`, and restore it with `torch.tensor(array)`"
    return ""
