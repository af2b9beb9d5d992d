"""MPITrainStrategy with the real Lightning. The cases are in lightning_cases.py."""

import sys
from functools import partial

import pytest
from launched import COMMAND, PROGRAMS, SHARED_LIMIT, execute
from shared_launch import SharedLaunch, selected

pytestmark = [pytest.mark.frameworks, pytest.mark.long]
NAMES = """plain methods scaler optimizers resume sampler history model_checkpoint raised_max_steps
other_batch_size evaluation finished whole_epochs partial_epochs unusual_positions combined_loaders
derived_weights replaced_optimizer devices pauses fabric requeued stateful_loader experiments
same_samples resume_option named_checkpoint last last_in_shared_root unreadable rate_finder
seeds_of_test_workers wrappers_and_export other_internals pytorch_lightning_package
save_now restarts restart_with_shared_checkpoint_folder diverged other_runs rollback
edited_schedule"""
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


def on(backend, names):
    return [f"{backend}:{name}" for name in names.split()]


CASES = on("gloo", "plain methods") + on("mpitrain", NAMES)
CASES += on("mpitrain", "released released_names released_record released_diverged")
CASES += on("mpitrain", "released_method generated_programs")


def start(command, environ, out, cases):
    words = [*command, PROGRAMS / "lightning_cases.py", out, *cases]
    return execute(*words, environ=environ, timeout=SHARED_LIMIT)


def check(command, environ, out, cases):
    ended = start(command, environ, out, cases)
    assert ended.returncode == 0 and f"passed: {cases[-1]}" in ended.stdout, ended.stderr


@pytest.fixture(scope="module")
def launch(request, shell, tmp_path_factory):
    command, out = [*COMMAND, "launch", "-n", "2"], tmp_path_factory.mktemp("lightning")
    return SharedLaunch(2, selected(request, CASES), partial(start, command, shell, out))


@pytest.mark.parametrize("case", CASES)
def test_on_two_ranks(launch, case):
    launch.check(case)


def test_divided_state_and_a_merged_adapter_on_two_nodes(environ, tmp_path):
    cases = on("gloo", "divided_state merged_adapter")
    check([*COMMAND, "launch", "-n", "3"], environ, tmp_path, cases)


@pytest.mark.rare
def test_it_works_on_three_ranks_with_every_kind_of_loader(environ, tmp_path):
    cases = on("mpitrain", f"{NAMES} sampler_options loaders")
    check([*COMMAND, "launch", "-n", "3"], environ, tmp_path, cases)


@pytest.mark.rare
def test_a_run_under_torchrun_resumes_in_a_single_process(environ, tmp_path):
    check(TORCHRUN, environ, tmp_path, on("gloo", "scaler resume stop_for_other_ranks"))
    check([sys.executable], environ, tmp_path, on("gloo", "resume_on_other_ranks"))
    check([sys.executable], environ, tmp_path / "alone", on("gloo", "plain methods resume"))


@pytest.mark.rare
def test_without_lightning_the_error_names_the_extra(environ):
    code = "import sys; sys.modules['lightning'] = None; import mpitrain.lightning"
    command = [sys.executable, "-c", code]
    ended = execute(*command, environ=environ)
    assert "pip install 'mpitrain[lightning]'" in ended.stderr
