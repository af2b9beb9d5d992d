"""Helpers for files, flat tensors and torch's private names."""
