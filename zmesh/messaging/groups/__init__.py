"""One message for many agents: groups, their queues, and broadcasts."""

from zmesh.base.moved import former_names

__getattr__ = former_names(__name__, "zmesh", "Retention")
