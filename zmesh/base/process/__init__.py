"""This process and its system: the event loop, forks and open files."""
