"""One training run from independent jobs that share only a directory.

Rank 0 of each job runs the protocol, which needs no torch: `store` has the files, `decisions` the
rules, `member` the steps of one job, and `blocks` the claims on the data. `weights` does the
arithmetic, and `rounds` connects all this to the training loop and the other ranks.
"""
