"""`mpitrain trace` and `mpitrain report`: what a run did, told from the files that it left.

    read       the trace files of all ranks, whole or torn
    clocks     from every rank's clock to rank 0's, and by how much that may be wrong
    merge      one file for Perfetto: the command `mpitrain trace`
    picture    one step, drawn
    steps      where the time of a step went
    step_table the report's lines on that, and on saves
    traffic    how many bytes, how fast
    restarts   the attempts of a run, and the share of its time that went into training
    starts     the starts in metrics.jsonl, and the time lost between them
    repeats    the rows of metrics.jsonl that no restart or rollback has undone
    shared_run which job took part in which round of a shared run
    summary    what is kept of these rows in memory
    report     all of it in a page: the command `mpitrain report`
"""
