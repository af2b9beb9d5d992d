"""Estimates a method's worth: the dense ranks that learn as much in the same steps.

Of n replicas, n / (1 + waste * (n - 1)) count. The waste follows from the worth on four ranks, and
those of a compressor and a synchronizer add up. Of the options, only `every` and `between` count.
"""

from mpitrain.cli.common import method_spec
from mpitrain.cli.perfmodel.message_cost import is_hierarchical
from mpitrain.cli.perfmodel.network import Cluster
from mpitrain.cli.perfmodel.step_model import on_cluster
from mpitrain.synchronizers import traits_of

# On 4 ranks, from docs/figures/methods.csv. The others are within the noise of dense training.
MEASURED = {
    "ef_sign": 2.3,
    "one_bit": 2.7,
    "int1": 2.6,
    "sign": 1.4,
    "majority_vote": 2.7,
    "top_k": 1.6,
    "fast_sgd": 1.8,
    "gtop_k": 1.1,
    "scale_com": 1.1,
    "random_k": 1.0,
    "dgc": 1.2,
    "power_sgd": 2.6,
    "local_sgd": 1.9,
    "sparse_loco": 1.6,
    "cocod": 1.1,
    "easgd": 1.1,
    "diloco": 1.0,
    "gossip": 2.4,
    "stale": 1.6,
    "ssp": 1.5,
    "asp": 1.4,
}
# The mean of that task and those in docs/figures/worth.csv; `overlap` loses up to a tenth of it.
MEASURED |= {"lean_diloco": 3.2, "one_bit_diloco": 3.0}
OVERLAPPED = {"lean_diloco": 3.1, "one_bit_diloco": 2.7}
ROUND_EXPONENT = 0.8  # the waste grows with this power of `every`


def estimate(method: str, cluster: Cluster) -> float:
    """Return the worth of all ranks of `cluster`, for a method such as local_sgd(every=16)+int8."""
    options = method_spec.options(method)
    synchronizer, total = options.get("synchronizer"), 0.0
    for name in method_spec.part_names(method):
        option, cls = method_spec.lookup(name)
        overlaps = name in OVERLAPPED and options[option].overlap
        waste = (4 / (OVERLAPPED[name] if overlaps else MEASURED.get(name, 4)) - 1) / 3
        if hasattr(cls, "every"):
            waste *= (options[option].every / cls.every) ** ROUND_EXPONENT
        total += waste
    if synchronizer is None:
        by_node = is_hierarchical(options, cluster)
    else:
        by_node = traits_of(on_cluster(synchronizer, cluster)).between == "nodes"
    replicas = cluster.size / cluster.per_node if by_node else cluster.size
    return cluster.size / (1 + min(total, 1) * (replicas - 1))
