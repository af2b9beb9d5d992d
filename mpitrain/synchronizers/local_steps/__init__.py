"""The machinery of rounds: when ranks synchronize, and how they average their deltas."""
