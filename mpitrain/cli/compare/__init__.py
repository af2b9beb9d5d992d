"""`mpitrain compare`: what methods do to training, all ranks in one process. See `main`."""
