"""The control thread of a real node: admission, introductions and heartbeats."""
