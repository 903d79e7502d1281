"""The types of ``zmesh.functions`` that appear in the annotations of the core.

The core must run without importing that package. So type checkers see the real types, whereas at run time each name is
only a forward reference.
"""

from typing import TYPE_CHECKING

from zmesh.base.lazy import GenericReference, forward_reference

if TYPE_CHECKING:
    from zmesh.functions.callee import (
        CallOptions,
        ContextT,
        MethodTakesAnything,
        TakesAnything,
        Target,
        UnboundMethod,
        UnboundMethodTakesAnything,
    )
    from zmesh.functions.jobs.handle import Jobs
    from zmesh.functions.middleware import CallInfo, Middleware
    from zmesh.functions.remote import NamedRemote, Remote, RemoteStream
    from zmesh.functions.signatures import FunctionInfo
else:
    # The second argument is the module that has the name, by default ``zmesh``. A ``GenericReference`` also accepts
    # type arguments, as in ``Remote[...]``.
    CallInfo = forward_reference("CallInfo")
    CallOptions = forward_reference("CallOptions")
    FunctionInfo = forward_reference("FunctionInfo")
    Jobs = forward_reference("Jobs")
    NamedRemote = forward_reference("NamedRemote")
    Remote = GenericReference("Remote")
    RemoteStream = GenericReference("RemoteStream")
    ContextT = forward_reference("ContextT", "zmesh.functions.callee")
    Target = forward_reference("Target", "zmesh.functions.callee")
    TakesAnything = GenericReference("TakesAnything", "zmesh.functions.callee")
    MethodTakesAnything = GenericReference("MethodTakesAnything", "zmesh.functions.callee")
    UnboundMethod = GenericReference("UnboundMethod", "zmesh.functions.callee")
    UnboundMethodTakesAnything = GenericReference("UnboundMethodTakesAnything", "zmesh.functions.callee")
    Middleware = forward_reference("Middleware", "zmesh.functions.middleware")
