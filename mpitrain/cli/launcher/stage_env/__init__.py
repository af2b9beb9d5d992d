"""`mpitrain launch --stage-env`: run the ranks from a node-local copy of the Python environment.

step       in the launcher: starts `broadcast`, shows its progress, and redirects the ranks
broadcast  on every node, from the shared file system, so it and what it uses import little
archive    turns a directory tree into batches of bounded size, and back
copies     the copies on one node: which is valid, and which may be removed
enter      in every rank: checks and locks the copy, and points the search paths to it
"""
