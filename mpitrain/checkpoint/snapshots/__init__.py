"""Checkpoints on node-local storage. Read `snapshots` first."""
