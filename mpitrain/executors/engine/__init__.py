"""The progress engine, which advances the operations of all channels and makes all MPI calls."""
