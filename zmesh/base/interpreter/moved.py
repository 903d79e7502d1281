"""Keeps the module names of earlier releases importable, so that old pickles can still be loaded.

A pickle names the module that defined each class, such as ``zmesh.model``. For each such *former module*, this file
creates an empty module that looks its names up in their *home*, the module that has them today.

The former modules are put directly into ``sys.modules``. An import hook would not work, because Python asks no finder
for ``a.b`` once ``a`` has turned from a package into a file.
"""

import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType

# Each key is a home, and its value lists the former modules, separated by spaces. A name that does not begin with
# "zmesh." is relative to the home: "audit" under "zmesh.security" means ``zmesh.security.audit``.
FORMER_MODULES = {
    "zmesh": "agent blocking blocking.client blocking.remotes config coordinator.coordinator "
    "coordinator.dial_check coordinator.keyed_runner coordinator.pairing core core.life core.life.ledger "
    "core.strong core.strong.results durable durable.once durable.stored functions.calls "
    "functions.encoding functions.marking health incidents info listing loop maintenance messaging.delivery_status "
    "messaging.durable.messages messaging.groups.retentions messaging.handlers messaging.requester "
    "messaging.requests messaging.routing messaging.streams messaging.why model network options ports "
    "process process.loop receipt retention routing runtime runtime.agents runtime.agents.deadlines "
    "runtime.agents.handlers runtime.counters state.kinds state.stored state.strong.status "
    "state.versioned statistics storage storage.files stream why wire wire.data wire.exchange",
    "zmesh.messaging.durable.tables": "zmesh.storage.inbox zmesh.storage.messages",
    "zmesh.patterns": "binary_star.sockets black_box.sockets clone.sockets clone.wire espresso.sockets "
    "freelance.sockets gap_detection.sockets gap_detection.wire ironhouse.certificate ironhouse.door "
    "last_value.sockets lazy_pirate.sockets majordomo.sockets paranoid_pirate.sockets "
    "suicidal_snail.machine suicidal_snail.sockets titanic.sockets transfer.client transfer.sockets "
    "workers workers.dispatcher workers.worker",
    "zmesh.security": "access administration audit audit_check authority certificates encrypt identity "
    "inventory invitation keys naming nodes notary pairing policy.changes policy.file policy.order "
    "policy_file policy_order policy_sentences reach rulings sealing seals tls_certificates verifier "
    "zmesh.core.membership zmesh.core.membership.messages zmesh.core.rulings zmesh.core.trust "
    "zmesh.core.trust.certificate",
    # A resumed job gets these sets in place of ordinary ones, and may have pickled them.
    "zmesh.serialization.recording.set_order": "zmesh.functions.values.recording.set_order",
    "zmesh.testing": "checkers clocks coroutines delays disk faults holding host process randomness shrink "
    "streams trial",
    "zmesh.testing.histories": "calls models operation recording verdict",
}


def former_names(module: str, home: str, only: str = "") -> Callable[[str], object]:
    """Return the ``__getattr__`` by which a module finds its former names in their new home.

    ``only`` restricts the lookup to these names, separated by spaces. A real package that has the name of a former
    module needs that. Python also calls a package's ``__getattr__`` to look for submodules, and such a call must not
    reach ``home``, which may be only half imported at that time.
    """

    def find(name: str) -> object:
        is_allowed = not only or name in only.split()
        may_have_moved = is_allowed and not name.startswith("__")
        if not may_have_moved or not hasattr(import_module(home), name):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(home), name)

    return find


def add_former_modules() -> None:
    """Put a stand-in for each former module into ``sys.modules``."""
    for home, names in FORMER_MODULES.items():
        for name in names.split():
            module = ModuleType(name if name.startswith("zmesh.") else f"{home}.{name}")
            vars(module)["__getattr__"] = former_names(module.__name__, home)
            sys.modules[module.__name__] = module
