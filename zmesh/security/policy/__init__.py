"""The policy of a mesh: its rules, its file, its sentences and its signed form."""

from zmesh.base.moved import former_names

__getattr__ = former_names(__name__, "zmesh.security.policy.rules", "Act Actor Grant Party Policy _Rights")
