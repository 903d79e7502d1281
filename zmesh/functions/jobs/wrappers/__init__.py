"""Steps for code that has no ``Context``, because a library calls it: the tools and model calls of an AI agent.

- ``functions``: ``as_step``, which makes each call of a function a step.
- ``http``: ``step_transport``, which makes each request of an httpx client a step.
- ``requests``: what identifies such a request on replay.
"""
