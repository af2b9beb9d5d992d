"""Turns algorithms into plans of messages, and runs them in C, in Python or in shared memory."""
