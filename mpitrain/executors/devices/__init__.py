"""Collectives on GPU memory."""
