"""The checkpoint directory: atomic renames, pruning, and protection from other jobs."""
