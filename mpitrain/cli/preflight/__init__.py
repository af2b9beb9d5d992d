"""`mpitrain preflight`: is every node of this job as fast as the others, and every link?

    measure   in the ranks: a matrix product on all nodes at once, messages between pairs of nodes
    link      the messages between two nodes
    judge     which nodes are bad; pure
    transport the fastest GPU transport, for a job without NCCL
    main      the command: tells, and writes the list of nodes to leave out

It compares the nodes with each other: that all are slow it cannot see. See `mpitrain bench`.
"""
