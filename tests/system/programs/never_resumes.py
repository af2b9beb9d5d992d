"""Reports a save but no load in every start, and is then killed. It does without torch."""

import os
import signal

from mpitrain.runtime.preemption import outcome, resumes

resumes.note_save("checkpoints", 5, "load it")
outcome.write_saved(os.environ["MPITRAIN_RUN_DIR"], os.getpid())  # another step in each start
os.kill(os.getpid(), signal.SIGKILL)
