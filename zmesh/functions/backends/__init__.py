"""The local backends of remotes and job handles, which use the components of a node in this process.

A node carries out the requests of its clients with the same classes. ``zmesh.client.areas`` has the attached backends.

- ``calls``: ``LocalCalls``, the backend of ``Remote``.
- ``job``: ``LocalJob``, the backend of ``Job``. The backend of ``Jobs`` is ``JobService``, in ``jobs/service.py``.
- ``answers``: stores the answers to a job's questions.
"""
