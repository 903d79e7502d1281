"""A seeded checker of authorization. Simulated nodes send in every way, while policies change and programs crash.

- ``policy``: a policy as plain data, and the oracle, which says what it allows.
- ``plan``: what a seed decides, which is the programs and the steps.
- ``application``: what each program sends and serves.
- ``trial``: carries out a plan on simulated machines.
- ``history``: the record of a run.
- ``invariants``: one checker for each property, which reads only the history.
"""
