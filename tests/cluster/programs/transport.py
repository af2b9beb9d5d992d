"""Count the ranks with transport defaults. A rank given as an argument switches them off."""

import os
import sys

import mpitrain
from mpitrain.runtime import launch

if str(launch.identity().rank) in sys.argv[1:]:
    os.environ["MPITRAIN_TRANSPORT_DEFAULTS"] = "0"
comm = mpitrain.init(timeout=100)
values = comm.all_gather_object(os.environ.get("UCX_TCP_RX_SEG_SIZE"))
if comm.rank == 0:
    print(f"set on {values.count('256K')} ranks")
mpitrain.shutdown()
