"""The process of a rank: its environment, MPI start-up, exit and the run directory."""
