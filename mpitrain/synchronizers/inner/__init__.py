"""Keeps the wrapped optimizer, its schedulers and its GradScaler right during local steps."""
