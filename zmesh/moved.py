"""The former names of modules. A pickle names the module that defined its class, so these must still be found."""

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# A released module, and the modules that have its names today.
MOVED = {
    "zmesh.coordinator.activity": ("zmesh.monitoring.activity",),
    "zmesh.coordinator.audit_search": ("zmesh.monitoring.audit_search",),
    "zmesh.coordinator.auditor": ("zmesh.monitoring.auditor",),
    "zmesh.coordinator.witness": ("zmesh.monitoring.witness",),
    "zmesh.loop": ("zmesh.process.loop",),
    "zmesh.messaging.durable": ("zmesh.messaging.durable.messages",),
    "zmesh.messaging.groups": ("zmesh.messaging.groups.publishing",),
    "zmesh.ports": ("zmesh.statistics", "zmesh.incidents", "zmesh.interfaces"),
    "zmesh.security.policy": ("zmesh.security.policy.rules",),
    "zmesh.security.policy_file": ("zmesh.security.policy.file",),
    "zmesh.security.policy_order": ("zmesh.security.policy.order",),
    "zmesh.security.policy_sentences": ("zmesh.security.policy.sentences",),
}


def former_names(module: str) -> Callable[[str], object]:
    """The ``__getattr__`` of a moved module, or of the package that has taken its name."""

    def find(name: str) -> object:
        # Not dunder names, and not submodules: ``from package import submodule`` asks for the attribute first.
        if not name.startswith("__") and not _is_submodule(module, name):
            for home in map(import_module, MOVED[module]):
                if hasattr(home, name):
                    return getattr(home, name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def _is_submodule(package: str, name: str) -> bool:
    from importlib.util import find_spec

    return hasattr(sys.modules[package], "__path__") and find_spec(f"{package}.{name}") is not None


class MovedModules:
    """Finds and loads the modules of ``MOVED``. It stands last in ``sys.meta_path``, so real modules come first."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # importlib.abc loads slowly

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = former_names(module.__name__)
