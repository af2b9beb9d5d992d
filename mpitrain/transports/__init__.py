"""Averages the buckets of gradients or deltas over the ranks, dense or compressed."""
