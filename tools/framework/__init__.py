"""What the commands of ``zmesh`` and ``zmesh-node`` are built on.

A command declares its name, help and arguments with a decorator, and yields ``Report`` objects instead of printing. So
the same function works in a shell, at the prompt of a node and through the command socket, and its output can be text
or JSON. A ``NetworkError`` ends it with one sentence and an exit code.

- ``options.py``: the programs' settings, the decorators that register commands, and the argument parser.
- ``context.py``: ``CommandContext``, through which a command uses the network.
- ``console.py``: ``Report``, the writer of standard output, and exit codes.
- ``output.py``: formats nodes, agents, messages, incidents and tables.
- ``value_parser.py``: turns words such as ``max_words=10`` into the arguments of a function.
- ``json_arguments.py``: arguments in JSON, with the digits of their numbers and a check for unknown fields.
- ``number_tables.py``: parses numbers, and CSV files of them.
- ``times.py``: parses points in time, such as ``tomorrow 9am``.
- ``command_socket.py``: the path of a node's command socket, and checks of the process at its other end.
- ``terminal.py``: line editing, reading standard input, and stopping on signals.
- ``debugging.py``: lets pdb read the terminal, beside the prompt and in workers.
- ``interrupts.py``: Ctrl-C while a program is being imported.
"""
