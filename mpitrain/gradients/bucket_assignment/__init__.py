"""Assigns gradients to buckets (tensor fusion), and autotunes the assignment and the schedule."""
