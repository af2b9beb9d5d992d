"""What `doctor --train` reports for logs, kernels and failures that no test bed produces."""

import json
import queue
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from mpitrain.cli.bench import step
from mpitrain.cli.doctor import main, training, training_loops, training_trial
from mpitrain.cli.doctor.facts import Facts
from mpitrain.comm import threaded
from mpitrain.compressors import Int1, Int8, fused
from mpitrain.errors import Error, UsageError


def two_nodes(**facts):
    return [Facts(rank, 2, host=host, gpus=(host,), **facts) for rank, host in enumerate("ab")]


def run_checks(monkeypatch, ranks, crash=None, network=None):
    """Return the findings by check, for a trial that passes each check up to `crash`."""
    launcher = SimpleNamespace(size=2, env={})

    def run(module, arguments, seconds, log):
        if network and launcher.env["NCCL_DEBUG"] == "INFO":
            line = f"b:7:9 [0] NCCL INFO Using network {network}\n"
            Path(launcher.env["NCCL_DEBUG_FILE"]).write_text(line)
        with Path(arguments[1], "findings.jsonl").open("a") as file:
            for name in arguments[4:]:
                if name == crash:
                    return False, "crashes: rank 1"
                print(json.dumps([name, "PASS", ""]), file=file)
        return crash != "exit", "crashes: rank 1"

    def find_launcher(ranks, env, seconds):
        launcher.run, launcher.env = run, env
        return launcher

    mpi = SimpleNamespace(COMM_WORLD=SimpleNamespace(rank=0, bcast=lambda value: value))
    monkeypatch.setattr(training.launch, "load_mpi", lambda: mpi)
    monkeypatch.setattr(training.nested_launch, "find_launcher", find_launcher)
    monkeypatch.setattr(training.nested_launch, "on_rank_zero", lambda ranks, run, *_: run({}))
    return {finding.check: finding for finding in training.gather(ranks, 1, list)}


@pytest.mark.parametrize(
    ("network", "facts", "expected"),
    [
        ("AWS Libfabric", {"ports": {"hsn0": 1}}, "PASS AWS Libfabric"),
        ("Socket", {}, "PASS Socket (TCP)"),
        ("Socket", {"rdma_ports": ("mlx5_0:1",)}, "FAIL Socket (TCP), although mlx5_0:1"),
        ("Socket", {"ports": {"hsn0": 1}}, "FAIL Socket (TCP), although hsn0"),
        (None, {}, "SKIP cannot tell"),
    ],
)
def test_nccls_network_is_read_from_its_log(monkeypatch, tmp_path, network, facts, expected):
    ranks = two_nodes(directory=str(tmp_path), **facts)
    finding = run_checks(monkeypatch, ranks, network=network)["nccl network"]
    assert f"{finding.verdict} {finding.found}".startswith(expected)
    assert any(tmp_path.iterdir()) == (finding.verdict == "FAIL")


@pytest.mark.parametrize(
    ("line", "network", "expected"),
    [
        ("provider is cxi, fabric is cxi", "Libfabric", "PASS Libfabric over cxi"),
        ("provider is tcp, fabric is 192.0.2.0/24", "OFI", "FAIL OFI over tcp (TCP), although"),
        ("Provider is tcp;ofi_rxm (found 2 nics)", "AWS Libfabric", "FAIL AWS Libfabric over tcp"),
        ("provider is tcp", "IB", "PASS IB"),  # the plugin was loaded, and not used
    ],
)
def test_libfabrics_provider_is_read_from_nccls_log(tmp_path, line, network, expected):
    (tmp_path / "nccl.a.7.log").write_text(f"NET/OFI Selected {line}\nUsing network {network}\n")
    finding = training.nccl_network(two_nodes(ports={"hsn0": 1}), tmp_path)
    assert f"{finding.verdict} {finding.found}".startswith(expected)


def test_lightning_is_skipped_on_xpu(tmp_path):
    comm = SimpleNamespace(size=1, device=torch.device("xpu"))
    assert training_loops.check(comm, "lightning", "dense", tmp_path)[0] == "SKIP"


@pytest.mark.parametrize(
    ("crash", "skipped"),
    [("init", 23), ("process group", 15), ("ddp, dense", 4), ("ddp, int8", 0), ("exit", 0)],
)
def test_a_crash_skips_only_the_checks_that_depend_on_it(monkeypatch, tmp_path, crash, skipped):
    findings = run_checks(monkeypatch, two_nodes(directory=str(tmp_path)), crash)
    assert findings[crash][1:3] == ("FAIL", "crashes: rank 1")
    assert [findings[check].verdict for check in training.CHECKS].count("SKIP") == skipped


def test_comparing_the_ranks_has_a_deadline(monkeypatch):
    errors = queue.Queue()
    monkeypatch.setattr(training, "START_SECONDS", 0)
    monkeypatch.setattr(training.exit_hooks, "fail", lambda error, rank: errors.put(error))
    monkeypatch.setattr(training.facts, "gather", lambda directory: [errors.get(timeout=20)])
    assert "FAIL  MPI or the directory 'runs': hangs" in str(*training.gather_facts("runs", 0))


@pytest.mark.parametrize(
    ("usable", "expected"),
    [
        ([True] * 3, "PASS the kernels of int1, int8, outer_step were used"),
        ([True, False], "FAIL the kernels of int1 failed on rank 1"),
        ([], "SKIP"),
    ],
)
def test_the_triton_kernels_must_work_on_every_rank(monkeypatch, usable, expected):
    keys = [(codec._kernels(), "cuda:0", torch.float32) for codec in (Int8(), Int1())]
    keys.append(("outer_step", (), "cuda:0"))
    monkeypatch.setattr(fused, "checked_kernels", dict(zip(keys, usable, strict=False)))
    monkeypatch.setattr(training_trial, "find_spec", lambda name: True)
    comm = SimpleNamespace(device=torch.device("cuda"), all_gather_object=lambda own: [[], own])
    assert " ".join(training_trial.check_triton(comm)).startswith(expected)


@pytest.mark.parametrize(("size", "shards"), [(3, 1), (9, 1), (64, 4)])
def test_the_dense_reference_is_one_process_with_all_batches(size, shards):
    model = training_loops.TrialModel(0).double()
    optimizer = model.configure_optimizers()
    batch = torch.cat([training_loops.batch_of(rank) for rank in range(size)]).double()
    for _ in range(6):
        training_loops.train_step(model, optimizer, batch)
    expected = list(model.parameters())
    torch.testing.assert_close(training_loops.reference(size, shards, 1, 6), expected)


@pytest.mark.parametrize("name", ["first.weight", "second.bias"])
def test_a_nan_among_correct_weights_fails_and_is_named(monkeypatch, tmp_path, name):
    def loop(stage, model):
        correct = training_loops.reference(1, 1, 1, stage.steps)
        model.load_state_dict(dict(zip(model.state_dict(), correct, strict=True)))
        model.get_parameter(name).data[0] = torch.nan

    def check(comm):
        comm.device = torch.device("cpu")
        return training_loops.check(comm, "own loop", "dense", tmp_path)

    monkeypatch.setitem(training_loops.LOOPS, "own loop", loop)
    [(verdict, reason)] = threaded.run(1, check)
    assert verdict == "FAIL" and f"{name} is nan from plain torch" in reason


def test_bad_options_are_refused():
    with pytest.raises(UsageError, match="--check-timeout=0"):
        main.main(["--train", "--check-timeout", "0"])
    with pytest.raises(UsageError, match="add --device gpu"):
        step.check(["step", "--peers", "ddp_nccl"])


def test_an_error_in_the_doctors_own_ranks_names_its_check():
    with pytest.raises(Error, match="FAIL  ddp, int8: why"), training.deadline("ddp, int8", 60):
        raise RuntimeError("why")


def test_a_trial_that_falls_back_to_the_cpu_does_not_pass(monkeypatch, tmp_path):
    comm = mock.MagicMock(device=torch.device("cpu"))
    monkeypatch.setattr(training_trial.launch, "load_mpi", mock.Mock())
    monkeypatch.setattr(training_trial.mpitrain, "init", lambda timeout: comm)
    with pytest.raises(UsageError, match="cannot use the job's GPU"):
        training_trial.run_check("init", tmp_path, 1, gpus=1)


@pytest.mark.long
def test_findings_are_shown_while_the_trial_runs(tmp_path):
    shown, path = queue.Queue(), tmp_path / "findings"
    path.write_text('["init", "PASS", ""]\n["half a li')
    with training.follow(path, lambda new: shown.put(new) or new) as findings:
        assert shown.get(timeout=60) == [("init", "PASS", "", "")]
    assert len(findings) == 1
