"""`DistributedOptimizer` and its parts. Start with `optimizer`."""
