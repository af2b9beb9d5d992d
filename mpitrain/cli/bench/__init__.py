"""`mpitrain bench`: how fast, against what else, and how far from what this machine can do.

    main         the table of benchmarks; starts ranks where there are none
    collective   one collective, many sizes; `options` has its command line
    contenders   the ways to do it: our algorithms; `peers` the MPI library, gloo
    pattern      what the ranks put in, and what must come out
    measure      all of one size in one interleaved run
    limits       the bound: copying and crossing between cores, measured in the same run
        report       table, osu, nccl, csv, json; `plot` a picture
"""
