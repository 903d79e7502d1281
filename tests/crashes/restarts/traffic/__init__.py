"""Stops and restarts simulated programs under steady traffic, and checks that a graceful stop loses nothing.

- ``plan``: what a seed decides, which is the programs, their load and the steps.
- ``small_plan``: cheap plans, with slow handlers, background tasks, crashes and replacements.
- ``application``: what each program sends and serves.
- ``scripts``: the last phase of some small plans, in which scripts store durable messages under changing names.
- ``trial``: carries out a plan on simulated machines.
- ``history``: the record of a run.
- ``invariants`` and ``stop_invariants``: one checker for each property, which reads only the history.
"""
