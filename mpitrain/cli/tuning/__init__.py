"""`mpitrain tune`: measure this machine, then the algorithms on it; write what `auto` reads.

    machine    alpha, beta, gamma of each kind of link
    search     which algorithm is fastest for how many bytes
    openmpi    the same knowledge as a rules file of Open MPI
    main       the command; the format of its file is in `collectives.measured`
"""
