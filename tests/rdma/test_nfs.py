"""Checkpoints and run directories on NFS, written by two clients and judged on the server."""

import json
import re

import plans
import pytest
from rdma.programs import saves

from mpitrain.checkpoint.format import hdf5
from mpitrain.checkpoint.reading.compare import differences
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_blocks, verify_file


@pytest.mark.parametrize(
    "count, options",
    [(2, []), pytest.param(25, ["resume"], marks=pytest.mark.rare)],
    ids=["8", "200"],
)
def test_every_save_is_whole_on_the_server(bed, count, options):
    bed.launch("saves.py", f"saves{count}", count, *options)
    folder = bed.server_copy(f"saves{count}")
    for case in saves.CASES if options else saves.PAIRWISE:
        for step in range(1, count + 1):
            path = folder / saves.name_of(case) / f"step-{step:08d}.h5"
            assert path.is_dir() == ("sharded" in case)
            index = open_index(str(path), lambda head, _: hdf5.index(head))
            verify_blocks(index)
            with Reader(index) as reader:
                for name, expected in saves.model_of(case, step).state_dict().items():
                    assert reader.tensor(f"/model/{name}").equal(expected), path
    assert not list(folder.rglob(".tmp-*"))


def test_jobs_on_two_nodes_keep_each_other_s_checkpoints(bed):
    program = f"{plans.python('mpich')} {plans.ROOT}/tests/rdma/programs/two_jobs.py"
    output = bed.run(f"ssh node2 {program} & {program} && wait $!")
    assert "nfs4: refused, then saved" in output
    assert "nfs3: saved, then saved" in output  # mounted without locks
    folder = bed.server_copy("two_jobs")
    for mount in ("nfs3", "nfs4"):
        assert {path.read_text() for path in (folder / mount).rglob("step-*")} >= {"node1", "node2"}


@pytest.mark.rare
def test_the_read_back_finds_what_two_writers_of_one_file_lose(bed):
    assert "does not read back as it was written" in bed.launch("wrongly_coherent.py")
    for path in bed.server_copy("coherent").glob("step-*"):
        verify_file(str(path))


def test_another_node_sees_each_version_of_the_files_of_a_run(shared_launch):
    assert shared_launch.count("all versions seen") == 4


@pytest.mark.rare
def test_a_restart_resumes_from_a_snapshot_and_an_old_process_cannot_commit(bed):
    program = plans.ROOT / "tests" / "rdma" / "programs" / "restarts.py"
    output = bed.run(bed.launch_command("--max-restarts=1", program, run_dir="/nfs4/restarted"))
    assert output.count("loaded step 2 from the snapshot") == 2
    assert "survivor: superseded True, renamed [False, False]" in output
    folder = bed.server_copy("restarts")
    for mount in ("nfs3", "nfs4"):
        with Reader(verify_file(str(folder / mount / "step-00000002.h5"))) as reader:
            assert (reader.tensor("/model/weight") == 2).all()
    assert not [*folder.rglob(".tmp-*"), *folder.rglob("late")]


@pytest.mark.rare
def test_a_killed_training_resumes_to_the_bits_of_an_uninterrupted_one(bed):
    def train(out):
        return bed.launch_command(
            plans.ROOT / "jobs" / "train_text.py",
            "--width=16",
            "--layers=1",
            "--context=16",
            "--steps=150",
            "--save-every=10",
            f"--out={out}",
            run_dir=f"/nfs4/{out}",
        )

    def sent_packets():
        return int(bed.run("cat /sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts"))

    before = sent_packets()
    assert "over TCP" not in bed.run(train("whole"))
    packets = sent_packets() - before
    bed.run(f"""{train("killed")} &
        until grep -qs 'saved.*step-00000020' /export/killed/checkpoints/history.jsonl; do
            kill -0 $! || exit 1; sleep 0.5
        done
        ssh node2 kill -9 $(grep -oP '"pid": \\K\\d+' /export/killed/rank.1)
        ! wait $!""")
    bed.run(train("killed"))

    whole, killed = bed.server_copy("whole"), bed.server_copy("killed")
    rows = map(json.loads, (killed / "metrics.jsonl").read_text().splitlines())
    first, second = (row for row in rows if row["kind"] == "start")
    assert first["step"] == 0 and 20 <= second["step"] < 150
    assert packets >= 150 * 4 * first["parameters"] / 4096
    found = differences(
        *(verify_file(str(run / "checkpoints" / "step-00000150.h5")) for run in (whole, killed))
    )
    assert [line for line in found if not line.startswith("communication.plan")] == []  # autotuned


@pytest.mark.rare
def test_a_node_reads_a_staged_file_from_the_server_once(bed):
    program = f"{plans.python('mpich')} {plans.ROOT}/tests/rdma/programs/staged_reads.py"
    output = bed.run(f"ssh node2 {program} & {program} && wait $!")
    rows = [json.loads(row) for row in re.findall(r'\{"node".*?\}', output)]
    assert len(rows) == 4 and output.count("every change seen") == 2
    for row in rows:
        headers = row["file"] // 20  # the constructor reads them, and the kernel reads ahead
        assert row["plain"] >= 2.4 * row["file"]  # half of the samples in each of 5 epochs
        assert row["file"] <= row["staged"] <= row["file"] + headers
        assert row["again"] <= headers
