"""How `mpitrain launch` starts ranks in a Slurm job, with MPIs that are not installed here."""

import shlex

import pytest

from mpitrain.cli.launcher import command, main
from mpitrain.errors import UsageError

JOB = {
    "SLURM_JOB_ID": "7",
    "SLURM_JOB_NUM_NODES": "1",
    "SLURM_CPUS_PER_TASK": "3",
    "SLURMD_NODENAME": "n1",
}
FAMILIES = {"MPICH": "HYDRA", "Intel MPI": "Intel(R) MPI"}  # as their mpiexec names itself


@pytest.fixture
def started(tmp_path, monkeypatch, capsys):
    """A function that returns the variables and the words with which an MPI's ranks are started."""
    for folder, name in (("bin", "srun"), ("mpi/bin", "mpiexec")):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / name).write_text('#!/bin/sh\necho "$FAMILY"\n')
        (tmp_path / folder / name).chmod(0o755)
    (tmp_path / "train.py").touch()

    def started(vendor, job):
        library = command.Library(vendor, (8, 1, 0), str(tmp_path / "mpi"))
        monkeypatch.setattr(command, "find_mpi", lambda: library)
        monkeypatch.setenv("PATH", str(tmp_path / "bin"))
        monkeypatch.setenv("FAMILY", FAMILIES.get(vendor, ""))
        for name, value in job.items():
            monkeypatch.setenv(name, value)
        assert main.main(["-n", "4", "--print", str(tmp_path / "train.py")]) == 0
        words = shlex.split(capsys.readouterr().out)
        variables = [word for word in words if word.partition("=")[0].isupper()]
        return (
            dict(word.split("=", 1) for word in variables),
            words[1 + len(variables) : words.index("-m")],
        )

    return started


def test_where_there_is_no_mpiexec_srun_starts_the_ranks_of_one_node_too(started):
    _, words = started(command.CRAY, JOB)
    assert words[0].endswith("/bin/srun") and "--ntasks=4" in words
    assert not any(word.startswith("--mpi=") for word in words), "the site knows which"


@pytest.mark.parametrize("vendor", ["MPICH", "Intel MPI"])
def test_on_one_node_hydra_forks_the_ranks_and_leaves_srun_alone(started, vendor):
    variables, words = started(vendor, JOB)
    assert words[0].endswith("/mpi/bin/mpiexec")
    assert variables["HYDRA_LAUNCHER"] == variables["I_MPI_HYDRA_BOOTSTRAP"] == "fork"


def test_from_a_host_outside_of_the_job_hydra_reaches_its_node_by_srun(started):
    variables, _ = started("MPICH", {name: JOB[name] for name in JOB if name != "SLURMD_NODENAME"})
    assert "HYDRA_LAUNCHER" not in variables


def test_intel_mpi_is_told_slurms_own_pmi_or_where_to_find_it(started, tmp_path, monkeypatch):
    several = {**JOB, "SLURM_JOB_NUM_NODES": "2"}
    with pytest.raises(UsageError, match="set I_MPI_PMI_LIBRARY"):
        started("Intel MPI", several)
    library = tmp_path / "lib" / "x86_64-linux-gnu" / "libpmi2.so.0"
    library.parent.mkdir(parents=True)
    library.touch()
    variables, words = started("Intel MPI", several)
    assert variables["I_MPI_PMI_LIBRARY"] == str(library) and "--mpi=pmi2" in words
    monkeypatch.setenv("I_MPI_PMI_LIBRARY", "/site/libpmi2.so")
    assert started("Intel MPI", several)[0]["I_MPI_PMI_LIBRARY"] == "/site/libpmi2.so"


@pytest.mark.parametrize("shell, overlaps", [({"SLURM_STEP_ID": "0"}, True), ({}, False)])
def test_a_step_within_a_step_shares_its_cores_and_does_not_wait_for_them(started, shell, overlaps):
    variables, _ = started("Open MPI", {**JOB, "SLURM_JOB_NUM_NODES": "2", **shell})
    assert (variables.get("SLURM_OVERLAP") == "1") is overlaps
