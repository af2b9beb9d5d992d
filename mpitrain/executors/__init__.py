"""The run layer: what carries collectives out. Four folders, and who may be asked for what.

    engine     lanes of operations, and the one thread that calls MPI for all of them
    runners    Plans, and what runs them: natively, in Python, by the MPI library, in shared memory
    devices    operations on device memory
    watchdog   what this rank is doing, what the others are, and who is waited for
"""
