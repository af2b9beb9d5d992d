"""What users do with a Slurm beyond one job: chains, arrays, spare nodes, looking.

Faults: see test_slurm.
"""

import json
import re
import sys
from pathlib import Path

import pytest
from slurm.job import HERE, STEPS, Job, bits, configure, submit

from mpitrain.cli.launcher import command
from mpitrain.comm import table


@pytest.mark.waits
def test_the_tasks_of_an_array_are_runs_of_their_own(slurm, tmp_path):
    program = ["--", "sh", "-c", "echo $0 > $1/task", "{task}", "{run_dir}"]
    array = slurm.submit(tmp_path, 0, nodes=1, words=["--array=3-4"], program=program)
    array.until(lambda: set(slurm.tasks(array)) == {3, 4}, "both tasks to start")
    for number, task in slurm.tasks(array).items():
        task.wait("COMPLETED")
        assert task.outcome()[0] == "done" and (task.out / "task").read_text() == f"{number}\n"


@pytest.mark.waits
def test_a_link_of_a_chain_runs_only_if_the_one_before_has_not_finished(slurm, tmp_path):
    program = [str(HERE.parent / "system" / "programs" / "handles.py"), "SIGUSR1"]
    first, second, third = slurm.submit_all(tmp_path, 0, program=program, words=["--chain=3"])
    first.until(lambda: first.text().count("running") == 2, "both ranks to run")
    slurm.run("scancel", "--batch", "--signal=USR1", first.number)  # as before the time limit
    third.wait("COMPLETED")  # the save has left the file at which the program finishes
    assert [link.show("ExitCode") for link in (first, second, third)] == ["75:0", "0:0", "0:0"]
    assert "outcome: requeue: warned of the time limit" in first.text()
    assert "saved" in first.text() and second.text().count("running") == 2
    assert "nothing to do: the run is done" in third.text() and "running" not in third.text()


@pytest.mark.rare
def test_a_spare_node_trains_instead_of_one_with_a_slow_link(slurm, tmp_path, straight):
    slurm.slow(2, "100mbit")
    try:
        job = slurm.submit(tmp_path, STEPS, spare_nodes=1, preflight=True)
        job.wait("COMPLETED")
    finally:
        slurm.cluster.shape("none")
    assert (job.out / "exclude").read_text() == "node2\n", job.text()
    assert "2 started on node1, node3, 2 ended regularly" in job.text()
    assert job.restarts() == 0 and bits(job) == straight


def test_a_job_is_looked_at_and_asked_from_another_node(slurm, tmp_path):
    job = slurm.submit(tmp_path, 100_000, pace=0.1, options=["--save-every=100000"])
    job.until(lambda: job.rows("step"), "to train")
    job.until(lambda: "running" in slurm.ask(3, job, "status"), "a copy of the ranks' status")
    assert "2 started on node1, node2" in slurm.ask(3, job, "status")
    assert "parameters" in slurm.ask(3, job, "tail", "--rank", 0)
    page = r"rank {0} on node{1} \(pid \d+\), step \d+, "  # copied every 5 s
    job.until(
        lambda: re.search(
            page.format(0, 1) + "(?s:.*)" + page.format(1, 2), slurm.ask(3, job, "why")
        ),
        "each rank's page",
    )

    slurm.ask(3, job, "save-now")
    job.until(lambda: job.saved() > 0, "a checkpoint")
    assert job.show("JobState") == "RUNNING", "it saves and goes on"

    slurm.ask(3, job, "stop")
    job.wait("FAILED")
    assert job.outcome()[0] == "stop" and job.show("ExitCode") == "76:0"
    assert job.saved() == job.rows("stopped")[0]["step"] and job.restarts() == 0


def test_a_scaling_job_runs_on_one_node_then_on_two(slurm, tmp_path):
    job = slurm.submit(tmp_path, STEPS, words=["--kind=scaling"])
    job.wait("COMPLETED")
    rates = dict(re.findall(r"^(\d)-nodes: ([\d.]+) tokens/s$", job.text(), re.MULTILINE))
    assert set(rates) == {"1", "2"} and all(float(rate) > 0 for rate in rates.values())


def test_a_bench_job_times_the_collectives_and_leaves_a_table_to_use(slurm, tmp_path):
    """Edited as its first lines invite to: fewer sizes, fewer rounds."""
    configure(tmp_path, STEPS)
    script = submit(slurm, tmp_path, 2, 10, "--kind=bench", "--print")
    for name, value in {
        "collectives": "(all_reduce broadcast)",
        "sizes": "1K,64K",
        "pairs": "6",
        "tuned": "1K,64K",
    }.items():
        script, found = re.subn(rf"(?m)^{name}=.*$", f"{name}={value}", script)
        assert found == 1, name
    (tmp_path / "bench.sbatch").write_text(script)
    job = Job(
        slurm,
        int(slurm.run("sbatch", "--parsable", "bench.sbatch", cwd=tmp_path)),
        tmp_path,
        "small",
    )
    job.wait("COMPLETED")
    for collective in ("all_reduce", "broadcast"):
        told = (job.out / f"{collective}.txt").read_text()
        lines = set(re.findall(r"^ *(\d+K) (\w+) +[\d.]+ ", told, re.MULTILINE))
        assert is_within(told.splitlines(), job.text().splitlines()), job.text()
        assert lines >= {(size, way) for size in ("1K", "64K") for way in ("auto", "library")}, told
    (place,) = re.findall(
        r"^to use the table: export MPITRAIN_TABLE=(.*)$", job.text(), re.MULTILINE
    )
    assert Path(place) == job.out / "table.json" and table.read(place) is not None


@pytest.mark.rare
def test_srun_takes_no_argument_for_its_own(slurm, tmp_path):
    words = [":", "", "--mca", "a b\r\n", "%41", "--", "-n", "é"]
    (tmp_path / "note.py").write_text(
        "import json, os, sys\nopen(os.environ['RANK'], 'w').write(json.dumps(sys.argv[1:]))\n"
    )
    job = slurm.submit(tmp_path, 0, program=["note.py", *words])
    job.wait("COMPLETED")
    assert [json.loads((tmp_path / rank).read_text()) for rank in "01"] == [words, words]


def test_a_launch_on_one_node_has_the_step_variables_of_srun(slurm, tmp_path):
    (tmp_path / "note.py").write_text(
        "import os, sys\n"
        "names = [x for x in os.environ if x.startswith(('SLURM_STEP_N', 'SLURM_STEP_T'))]\n"
        "values = {x: os.environ[x] for x in [*sorted(names), 'SLURM_GTIDS']}\n"
        "open(sys.argv[1] + os.environ['SLURM_PROCID'], 'w').write(repr(values))\n"
    )
    python = sys.executable
    script = f"srun {python} note.py srun && {python} -m mpitrain launch note.py ours"
    slurm.run("sbatch", "--wait", "--nodes=1", "--ntasks=2", f"--wrap={script}", cwd=tmp_path)
    for rank in range(2):
        assert (tmp_path / f"ours{rank}").read_text() == (tmp_path / f"srun{rank}").read_text()


def is_within(lines, log):
    """Say whether `lines` stand in the log, in this order; a warning may come between them."""
    rest = iter(log)
    return all(line in rest for line in lines)


def test_the_doctor_names_a_link_that_is_slower_than_its_port(slurm, tmp_path):
    slurm.slow(2, "100mbit")  # the port calls itself one of 10 Gb/s
    try:
        told = slurm.run(
            "salloc",
            "--nodes=2",
            "--ntasks-per-node=1",
            sys.executable,
            "-m",
            "mpitrain",
            "launch",
            "-n",
            2,
            "--run-dir",
            tmp_path,
            "-m",
            "mpitrain",
            "doctor",
            "--mpi",
            "--directory",
            tmp_path,
        )
    finally:
        slurm.cluster.shape("none")
    assert re.search(r"WARN +links +node[12] to node[12]: .* Gb/s, of the 10 Gb/s of eth0", told)
    assert re.search(r"PASS +world +2 ranks on 2 nodes", told)


@pytest.mark.parametrize("hosts", [["node2"], ["node1", "node3"]])
@pytest.mark.waits
def test_the_doctor_tries_gpu_transports_on_the_nodes_of_its_step(slurm, tmp_path, hosts):
    """A pair without node1 can deadlock in Slurm's PMIx plugin: see jobs/README.md."""
    is_open_mpi = command.find_mpi().vendor == "Open MPI"
    output = slurm.run(
        *("salloc", "--quiet", "--nodes=3", "--ntasks-per-node=2"),
        *("srun", f"--mpi={'pmix' if is_open_mpi else 'pmi2'}", f"--nodes={len(hosts)}"),
        *(f"--ntasks={2 * len(hosts)}", f"--nodelist={','.join(hosts)}"),
        *(sys.executable, HERE.parent / "system" / "programs" / "doctor_with_faults.py"),
        *("--json", "--directory", tmp_path, "--transport-timeout", 10),
    )
    results = json.loads(output)["device_transports"]
    causes = [result["cause"].partition(":")[0] for result in results]
    assert causes == ["hangs", "", "wrong", "crashes", ""], results
    assert (results[1]["ranks"], results[1]["hosts"]) == (2 * len(hosts), hosts)
    links = [Path("/proc", path.stem, "exe") for path in tmp_path.glob("*.pid")]
    assert links and not any(link.exists() for link in links)


@pytest.mark.rare
def test_a_program_that_ignores_the_warning_continues_after_its_time_limit(slurm, tmp_path):
    job = slurm.submit(
        tmp_path,
        0,
        nodes=1,
        minutes=2,
        warn_seconds=50,
        program=[str(HERE / "programs" / "saves_itself.py"), "{run_dir}"],
    )
    job.wait("COMPLETED")
    assert "outcome: requeue: ended just before the time limit" in job.text()
    assert job.outcome()[0] == "done" and job.restarts() == 1


@pytest.mark.rare
def test_a_job_with_restarts_is_requeued_when_its_batch_host_is_lost(slurm, tmp_path):
    """With --no-kill Slurm would leave it running, idle, until its time limit."""
    program = ["--", "bash", "-c", "echo began; [[ $SLURM_RESTART_COUNT ]] || sleep 600"]
    keys = {"program": program, "max_restarts": 1, "directives": ["--nodelist=node[2-3]"]}
    job = slurm.submit(tmp_path, 0, **keys)
    job.until_said("began")
    slurm.lose(2)
    try:
        job.until_said("the batch host node2 is lost")
    finally:
        slurm.find(2)
    job.wait("COMPLETED")
    assert job.restarts() == 1
    told = slurm.run(sys.executable, "-m", "mpitrain", "report", job.out)
    assert "0 restarts in 2 launches" in told and "the launcher was lost" in told
