"""Writes a checkpoint, in each mode and in the background. Read `job` first."""
