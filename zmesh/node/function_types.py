"""The types of ``zmesh.functions`` in the annotations of the core. At run time, they are only forward references."""

from typing import TYPE_CHECKING

from zmesh.base.lazy import GenericReference, forward_reference

if TYPE_CHECKING:
    from zmesh.functions.callee import CallOptions, ContextT, MethodTakesAnything, TakesAnything, Target
    from zmesh.functions.jobs.handle import Jobs
    from zmesh.functions.middleware import CallInfo, Middleware
    from zmesh.functions.remote import NamedRemote, Remote, RemoteStream
    from zmesh.functions.signatures import FunctionInfo
else:
    CallInfo, CallOptions, FunctionInfo = map(forward_reference, ["CallInfo", "CallOptions", "FunctionInfo"])
    Jobs, NamedRemote = map(forward_reference, ["Jobs", "NamedRemote"])
    Remote, RemoteStream = map(GenericReference, ["Remote", "RemoteStream"])
    ContextT = forward_reference("ContextT", "zmesh.functions.callee")
    Target = forward_reference("Target", "zmesh.functions.callee")
    TakesAnything = GenericReference("TakesAnything", "zmesh.functions.callee")
    MethodTakesAnything = GenericReference("MethodTakesAnything", "zmesh.functions.callee")
    Middleware = forward_reference("Middleware", "zmesh.functions.middleware")
