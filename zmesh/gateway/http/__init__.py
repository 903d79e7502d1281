"""The HTTP frontend: a JSON API below ``/v1/``, its OpenAPI document, and the dashboard.

Each route of the API is an *operation*: a handler with the decorator ``@operation``, which declares its method, path,
query parameters and response type. Both the Starlette route and the OpenAPI description are derived from that
declaration, so they cannot disagree. Long-lived responses, such as watches and streams, are server-sent events.

- ``parsing.py``: the limits of the HTTP parser.
- ``route_table.py``: finds the route of a request.
- ``context.py``: the gateway and the caller of a request.
- ``operations.py``: the decorator, the parsing of query parameters, and the OpenAPI document.
- ``rest.py``: the operations on nodes, messages, groups and shared state.
- ``jobs.py``: the operations on jobs.
- ``dead_letters.py``: the operations on dead letters.
- ``dashboard.py``: the dashboard, the operations that feed it, and ``/metrics``.
- ``state_page.py``: the operations behind the dashboard's view of the shared state.
- ``openapi.py``: adds each function of the mesh to the OpenAPI document.
- ``sse.py``: streamed responses, and cancellation when the client disconnects.
"""
