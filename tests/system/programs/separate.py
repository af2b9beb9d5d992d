"""One short all-reduce; prints the sum and whether it went through slots."""

import numpy as np

import mpitrain as mt

comm = mt.init(timeout=100)
x = np.ones(4, np.float32)
comm.all_reduce(x)
print(f"sum {x[0]:g}, slots {comm.default_lane.slots is not None}", flush=True)
mt.shutdown()
