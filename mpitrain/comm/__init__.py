"""The `Communicator`: `init`, collectives on tensors and arrays, and algorithm selection."""
