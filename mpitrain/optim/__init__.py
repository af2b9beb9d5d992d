"""`DistributedOptimizer` and its parts. Read `optimizer` first, then `coordinator`."""
