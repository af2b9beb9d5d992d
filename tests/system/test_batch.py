"""The script of `mpitrain submit --site local`. Those for Slurm: see tests/slurm."""

import subprocess

import pytest
from launched import COMMAND, LIMIT, PROGRAMS, until
from slurm.job import HERE, ROOT, Job, configure

pytestmark = pytest.mark.restarts


@pytest.mark.long
def test_without_a_batch_system_a_lost_rank_is_started_again(environ, tmp_path):
    program = [str(HERE / "programs" / "no_handler.py")]
    name = configure(tmp_path, 0, program=program, ranks_per_node=2)
    job, ranks = Job(None, 0, tmp_path, name, run=name), tmp_path / "ranks"
    command = [*COMMAND, "submit", "run.toml", "--site", "local", "--jobs", ROOT / "jobs"]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=tmp_path, env=environ, **options) as script:
        try:
            until(lambda: ranks.exists() and ranks.read_text().count("\n") == 2)
            job.hurt(1)
            until(lambda: ranks.read_text().count("\n") == 4 or script.poll() is not None)
        finally:
            (tmp_path / "fast").touch()
        text = script.communicate(timeout=LIMIT)[0]
    assert text.count("outcome: ") == 2 and "outcome: requeue: rank 1 on " in text, text
    assert script.returncode == 0 and job.outcome()[0] == "done"


@pytest.mark.long
@pytest.mark.parametrize("max_restarts, outcomes", [(0, 4), (9, 1)])
def test_three_restarts_that_do_not_resume_end_the_job(environ, tmp_path, max_restarts, outcomes):
    program = [str(PROGRAMS / "never_resumes.py")]
    configure(tmp_path, 0, program=program, max_restarts=max_restarts, max_requeues=9)
    command = [*COMMAND, "submit", "run.toml", "--site", "local", "--jobs", ROOT / "jobs"]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    text = subprocess.run(command, cwd=tmp_path, env=environ, timeout=LIMIT, **options).stdout
    assert text.count("ResultWarning: this automatic restart did not load step 5") == 3, text
    assert ("not restarted: 3 restarts in a row" in text) == bool(max_restarts)
    assert text.count("outcome: ") == outcomes and "outcome: stop: 3 restarts in a row" in text
