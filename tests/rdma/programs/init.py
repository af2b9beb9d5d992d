"""Start and end MPI."""

import mpitrain as mt

mt.init().barrier()
