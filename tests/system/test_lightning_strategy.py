"""MPITrainStrategy with the real Lightning. A launch runs many cases, because imports are slow."""

import subprocess
import sys

import pytest
from launched import COMMAND, LIMIT, PROGRAMS

pytestmark = pytest.mark.frameworks
CASES = "plain,methods,scaler,optimizers,resume,sampler,history,model_checkpoint"
CASES += ",raised_max_steps,other_batch_size,evaluation,finished,whole_epochs,partial_epochs"
CASES += ",unusual_positions,combined_loaders,derived_weights,replaced_optimizer,devices"
CASES += ",pauses,fabric,requeued"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


def check(command, environ, out, *runs):
    words = [*command, str(PROGRAMS / "lightning_cases.py"), str(out), *runs]
    ended = subprocess.run(
        words, env=environ, capture_output=True, text=True, timeout=LIMIT, check=False
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    backend, cases = runs[-1].split(":")
    assert f"passed {backend} {cases.split(',')[-1]}" in ended.stdout


@pytest.mark.long
def test_it_matches_the_references_and_resumes_on_gloo_and_our_backend(environ, tmp_path):
    runs = "gloo:plain,methods", f"mpitrain:{CASES},released"
    check([*COMMAND, "launch", "-n", "2"], environ, tmp_path, *runs)


@pytest.mark.long
@pytest.mark.rare
def test_it_works_on_three_ranks_with_every_kind_of_loader(environ, tmp_path):
    runs = f"mpitrain:{CASES},sampler_options,loaders"
    check([*COMMAND, "launch", "-n", "3"], environ, tmp_path, runs)


@pytest.mark.long
@pytest.mark.rare
def test_a_run_under_torchrun_resumes_in_a_single_process(environ, tmp_path):
    check(TORCHRUN, environ, tmp_path, "gloo:scaler,resume,stop_for_other_ranks")
    check([sys.executable], environ, tmp_path, "gloo:resume_on_other_ranks")
    check([sys.executable], environ, tmp_path / "alone", "gloo:plain,methods,resume")


@pytest.mark.long
@pytest.mark.rare
def test_without_lightning_the_error_names_the_extra(environ):
    code = "import sys; sys.modules['lightning'] = None; import mpitrain.lightning"
    ended = subprocess.run(
        [sys.executable, "-c", code],
        env=environ,
        capture_output=True,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    assert "pip install 'mpitrain[lightning]'" in ended.stderr
