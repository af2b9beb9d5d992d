"""With between="nodes", the ranks of a node divide the state of their rounds.

They have the same weights, so each needs only its shard of the anchors, the outer momentum and the
residual. A shard is a range of each bucket, the same as in a hierarchical exchange. A parameter's
part of it is a piece.

    bucket     | fc1.weight        | fc2.weight   |
    shards     | rank 0      | rank 1             |

Each rank runs the round on its pieces, with the ranks that have the same shard on the other nodes.
Then it broadcasts its pieces of the new weights within its node.

    layout      which elements each rank owns
    division    the layouts of a synchronizer's fragments, and the collectives within the node
    replica     anchors and deltas
    state       outer momentum and residuals, and their forms in a state dict
    transport   the exchange between nodes
"""
