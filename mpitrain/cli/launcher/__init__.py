"""`mpitrain launch`: start a program on n ranks with this environment's own MPI.

    command   decides: which mpiexec or srun, with which settings
    placement decides: on which nodes, also after one is lost
              (`layout` chooses, `slurm_nodes` keeps track, `remote` runs `node_cleanup` on them)
    restart   runs one attempt after another
    stage_env copies the Python environment to the nodes
    job       acts: one loop that forwards output, stops on request, and leaves no process behind
    output    puts the ranks' lines together again
    terminal  gives the ranks of this host the terminal
    hosts     reads -H and --hostfile
    tree      the processes of one launch, wherever they went

Inside a rank `mpitrain.start` runs first; what it finds out about itself is `runtime.launch`.
See also `runtime.records` (the run directory) and `runtime.cause` (the first failure).
"""
