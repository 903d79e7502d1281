"""What agent frameworks and language models learn about a function.

- ``docstrings``: finds the descriptions of parameters in a docstring.
- ``proxies``: gives a remote the name, docstring and signature of its function.
"""
