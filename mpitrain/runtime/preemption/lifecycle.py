"""The states of a run, and the events that change them.

The launcher and the batch scripts follow this table, which jobs/README.md sums up. Two rules shape
it: a person's request to stop wins over every automatic restart, and only a person starts a run
again whose outcome is final.
"""

# States that the file `outcome` can hold, under these names.
DONE, REQUEUE, STOP, FAILED, DIVERGED = "done", "requeue", "stop", "failed", "diverged"
# States without an outcome. In the last two, the file `stop` holds a request.
RUNNING, WARNED, STOPPING = "running", "warned", "asked to stop"

STOP_REQUEST = "stop request"  # Ctrl-C, scancel, `mpitrain jobs stop`
WARNING = "warning"  # of the time limit
PREEMPTION = "preemption"  # the scheduler takes the nodes away, however the ranks then end
FINISH = "finish"  # the program exits with 0 and has not acted on a request
EARLY_EXIT = "early exit"  # it exits on request
LOSS = "loss"  # of a rank, a node or the launcher
EXCEPTION = "exception"
EXIT_ERROR = "error at exit"  # that a rank reports, as of a background save
DIVERGENCE = "divergence"  # the program ends with `errors.Diverged`, or its last save holds NaN
NO_PROGRESS = "no progress"  # three starts have saved no new step
RESTART = "automatic restart"  # a requeue, the next link of a chain, a successor
SUBMISSION = "submission"  # a person starts the run

TRANSITIONS: dict[str, dict[str, str]] = {
    RUNNING: {
        STOP_REQUEST: STOPPING,
        WARNING: WARNED,
        PREEMPTION: REQUEUE,
        FINISH: DONE,
        LOSS: REQUEUE,
        EXCEPTION: FAILED,
        DIVERGENCE: DIVERGED,
        RESTART: RUNNING,
    },
    WARNED: {
        STOP_REQUEST: STOPPING,
        PREEMPTION: REQUEUE,
        FINISH: DONE,
        EARLY_EXIT: REQUEUE,
        LOSS: REQUEUE,
        EXCEPTION: FAILED,
        DIVERGENCE: DIVERGED,
        RESTART: RUNNING,
    },
    STOPPING: {
        WARNING: STOPPING,
        PREEMPTION: STOP,
        FINISH: DONE,
        EARLY_EXIT: STOP,
        LOSS: STOP,
        EXCEPTION: FAILED,
        DIVERGENCE: DIVERGED,
        RESTART: STOP,
    },
    REQUEUE: {
        STOP_REQUEST: STOP,
        EXIT_ERROR: FAILED,
        DIVERGENCE: DIVERGED,
        NO_PROGRESS: STOP,
        RESTART: RUNNING,
        SUBMISSION: RUNNING,
    },
    STOP: {EXIT_ERROR: FAILED, DIVERGENCE: DIVERGED, RESTART: STOP, SUBMISSION: RUNNING},
    FAILED: {DIVERGENCE: DIVERGED, RESTART: FAILED, SUBMISSION: RUNNING},
    DIVERGED: {RESTART: DIVERGED, SUBMISSION: RUNNING},
    DONE: {
        LOSS: REQUEUE,
        EXCEPTION: FAILED,
        DIVERGENCE: DIVERGED,
        RESTART: DONE,
        SUBMISSION: RUNNING,
    },
}
# What has happened if a rank or the launcher reports an outcome. An early exit acts like a loss.
EVENTS = {
    DONE: [FINISH],
    FAILED: [EXCEPTION, EXIT_ERROR],
    DIVERGED: [DIVERGENCE],
    REQUEUE: [LOSS],
    STOP: [LOSS, STOP_REQUEST],
}


def next_state(state: str, event: str) -> str:
    """Return the state after `event`. An event that the table does not list changes nothing."""
    return TRANSITIONS[state].get(event, state)
