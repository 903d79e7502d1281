"""The policy of a mesh: its rules, its file, its sentences and its signed form."""
