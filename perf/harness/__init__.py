"""The code that the benchmark scripts share. Start with ``runner.py``, which explains the terms."""
