"""Collects and restores the parts of a training run. Read `state` first."""
