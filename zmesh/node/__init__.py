"""A running node."""

from zmesh.base.moved import former_names

__getattr__ = former_names(__name__, "zmesh", "AuthorityMember Incident NetworkInfo")
