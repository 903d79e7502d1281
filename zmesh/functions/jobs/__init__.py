"""Jobs: calls of functions that outlive their processes, kept in the strong store (docs/design/19-jobs.md)."""
