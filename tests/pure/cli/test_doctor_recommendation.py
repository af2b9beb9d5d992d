"""The doctor's verdicts on GPU transports and its recommendation; no MPI, no GPU."""

from types import SimpleNamespace

import pytest
import torch

from mpitrain.cli.doctor import nested_launch, transports
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.transports import trial
from mpitrain.cli.transports.selection import TrialResult
from mpitrain.cli.tuning import main as tune
from mpitrain.runtime import launch


def timed(name, ms, ranks=2, hosts="a", links=("intra",)):
    quartiles = [ms * x for x in (9e-4, 1e-3, 11e-4)]
    return TrialResult(name, "passed", "", quartiles, ranks, ranks, [*hosts], links)


def job(hosts, gpus):
    return [Facts(rank, host=host, gpus=(gpus[rank],)) for rank, host in enumerate(hosts)]


@pytest.mark.parametrize(
    "ms, remedy", [(30, ""), (9, ""), (5, "export MPITRAIN_DEVICE_BACKEND=mpi")]
)
def test_nccl_is_recommended_unless_another_transport_is_clearly_faster(ms, remedy):
    _, staging, advice = transports.examine([timed("nccl", 10), timed("host staging", ms)])
    assert f"{ms / 10:.2f} x NCCL's time" in staging.found
    assert advice.remedy == remedy


@pytest.mark.parametrize(
    "best, enabled",
    [
        (timed("stream waits", 1), (True, False, [])),
        (timed("cuda ipc", 1), (False, True, [])),
        (timed("cuda-aware mpi", 1), (False, False, ["intra"])),
        (
            timed("cuda-aware mpi", 1, 4, "ab", ["intra", "inter"]),
            (False, False, ["intra", "inter"]),
        ),
    ],
)
def test_the_recommended_tune_command_enables_only_what_was_tested(best, enabled):
    remedy = transports.recommend([timed("host staging", 10), best]).remedy
    options = tune.check(remedy.partition("mpitrain tune")[2].split())
    assert (options.gates, options.mapped, list(options.aware)) == enabled


def test_only_a_failure_of_host_staging_fails_the_doctor():
    findings = transports.examine(
        [TrialResult(name, "failed", "why") for name in transports.TRANSPORTS]
    )
    assert [finding.check for finding in findings if finding.verdict != "WARN"] == ["host staging"]
    assert {(finding.found, finding.remedy) for finding in findings} == {("why", "")}


def test_an_unavailable_transport_has_a_reason(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: False)
    assert "same GPU" in transports.why_no_nccl(job("aa", "00"))
    assert "without NCCL" in transports.why_no_nccl(job("aa", "01"))
    comm = SimpleNamespace(
        all_gather_object=lambda own: [own],
        device=torch.device("cuda"),
        node_count=2,
        engine=SimpleNamespace(runner=None),
    )
    assert "several nodes" in trial.why_unavailable("cuda ipc", comm)
    assert "native executor" in trial.why_unavailable("stream waits", comm)
    assert not trial.why_unavailable("cuda-aware mpi", comm)


def test_the_trials_span_the_job_or_else_the_first_node(monkeypatch):
    monkeypatch.setattr(launch, "allocation", lambda: launch.Allocation("", 0, 0, ""))
    assert list(nested_launch.placements(job("aabb", "0123"))) == [
        (4, ["--hosts", "a:2,b:2"]),
        (2, ["--hosts", "localhost:2"]),
    ]


def test_a_single_rank_launches_nothing():
    (finding,) = transports.examine(transports.run_trials(job("a", "0"), {}, 1))
    assert finding.found == "no transport was tried: the job has one rank"


@pytest.mark.parametrize("name", ["all_reduce", "reduce_scatter", "all_gather", "broadcast"])
def test_a_wrong_result_names_the_collective(name):
    right = dict.fromkeys(["all_reduce", "reduce_scatter", "broadcast"], torch.clone)
    right["all_gather"] = lambda x: x[None]
    collectives = right | {name: lambda x: right[name](x).roll(1)}
    comm = SimpleNamespace(rank=0, size=1, device="cpu", **collectives)
    assert trial.check_collectives(comm) == f"{name} on rank 0"
