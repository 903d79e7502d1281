"""The foundation of zmesh: data types, settings, and helpers that every component uses.

Nothing here knows about meshes, peers or agents beyond their plain data types, and nothing here imports another package
of zmesh except ``zmesh.errors``. Put code here only if several components need it.

    model.py        the public data types: agents, nodes, messages, shared values
    records.py      what a node announces about itself to the other members
    agent_names.py  how texts for people refer to an agent: "function resize", or else "agent 7"
    incidents.py    faults and refusals that an operator should know of, and the log that deduplicates them
    statistics.py   counters and histograms, and their snapshots
    function_history.py   per-minute statistics of functions, for one node and summed for a mesh
    limits.py       size limits of the wire protocol
    wildcards.py    names with ``*`` and ``>``, and an index that matches them
    owners.py       the form in which a job names the gateway token that owns it
    backoff.py      exponential backoff with jitter
    pending_replies.py    matches the replies of other nodes to their requests
    bounded.py      dictionaries with a limited number of entries
    clock_steps.py  notices when the wall clock is set
    decoders.py     MessagePack decoders that are built on first use
    text_files.py   decodes the files that users write, in UTF-8 or UTF-16, and parses TOML
    public.py       gives public classes and functions the name of their public module
    signatures.py   reads the signatures of users' functions
    extras.py       the optional dependencies, and the command that installs them
    lazy.py         deferred imports, which keep the start of a program short
    version.py      the version of zmesh and of its protocols
    config/         ``NetworkConfig``, timings and presets, address parsing, settings from variables and files
    http/           HTTP clients for etcd and Consul
    interpreter/    all patches of Python, and all uses of asyncio's private names
    process/        this process: event loop, tasks, timers, threads, forks
    sqlite/         SQLite files with group commit, encryption, and reserved space for a full disk
    system/         the operating system: one interface, with implementations for POSIX and Windows
"""
