"""What a job's history needs to know about values, beyond how a call encodes them.

- ``snapshots``: the self-describing form in which a job records a value.
- ``canonical``: the bytes that identify the arguments of a step.
- ``ordered``: the sorted encoding that identifies a spawned job, and a step in the earliest storage formats.
- ``set_order``: keeps the iteration order of a job's sets across processes.
- ``contents``: reads and replaces the contents of the objects in a step's arguments.
"""
