"""What the commands of ``zmesh`` share with the protocols of the gateway, so that ``zmesh-node`` needs no gateway.

- ``authorization.py``: tokens, the rights of a client, and the repeated checks of a running request.
- ``auditing.py``: records what a client does in the audit log.
- ``errors.py``: the frontends' own errors, and their names in responses.
- ``json_input.py``: handles JSON that is nested too deeply, or has lone surrogates.
- ``schemas.py``: reads the unions and references of JSON schemas.
- ``token_expiry.py``: reports the tokens that are in use and about to expire.
- ``health.py``: what it means that a mesh is healthy.
- ``state.py``: reading, writing and watching shared state.
- ``state_rows.py``, ``state_edits.py``: shared state as operators see it, and the checks of their writes.
- ``topics.py``: listing topics, observing them, and subscribing to them for a client.
- ``durable_groups.py``: listing and deleting durable queue groups.
- ``dead_letters.py``: listing, reading, replaying and purging the dead letters of the mesh.
- ``events.py``: the messages that wait for a client until it has handled them.
- ``summaries.py``: summarizes a payload in one readable line.
"""
