"""What zmesh, agent frameworks and language models learn about a function.

- ``docstrings``: finds the descriptions of parameters in a docstring.
- ``hints``: evaluates a function's annotations, and resolves them into types that can be serialized.
- ``proxies``: gives a remote the name, docstring and signature of its function.
"""
