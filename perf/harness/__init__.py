"""What the benchmark scripts share: the runner, the processes that they measure, and the rivals."""
