"""Which nodes an attempt gets, which options are refused, and how silent nodes are found."""

import itertools
import shlex

import pytest

from mpitrain.cli.launcher import command, exclude, layout, main, remote
from mpitrain.cli.launcher.layout import NodeLayout, NodeRequest
from mpitrain.errors import UsageError


@pytest.mark.parametrize(
    "hostlist, names",
    [
        ("n[08-10,2],x3", "n08 n09 n10 n2 x3"),
        ("r[1-2]n[1,3]-ib", "r1n1-ib r1n3-ib r2n1-ib r2n3-ib"),
        ("n[9-11]", "n9 n10 n11"),
        ("", ""),
    ],
)
def test_host_lists_are_expanded_as_by_scontrol(hostlist, names):
    assert layout.expand(hostlist) == names.split()


@pytest.mark.parametrize("entry", ["n[3-1]", "n[1-]", "n[1-99999999999]", "a[1-2000]b[1-2000]"])
def test_a_range_that_is_empty_or_endless_is_refused(entry, tmp_path):
    (tmp_path / "bad").write_text(entry)
    with pytest.raises(UsageError, match="--exclude=.*is not a range of nodes"):
        exclude.read_expanded(str(tmp_path / "bad"))


def test_in_any_order_of_losses_survivors_keep_their_ranks_until_the_job_shrinks():
    request = NodeRequest(ranks=9, nodes=3, min_nodes=2)
    for order in itertools.permutations("abcde", 4):
        usable = list("abcde")
        old = layout.choose(request, usable)
        for lost in order:
            usable.remove(lost)
            new = layout.choose(request, usable, old.nodes)
            if len(usable) < 2:
                assert new is None
                break
            assert len(set(new.nodes) & set(usable)) == len(new.nodes) == min(3, len(usable))
            assert new.ranks == 3 * len(new.nodes)
            if new.ranks == old.ranks:
                assert all(a in (b, lost) for a, b in zip(old.nodes, new.nodes, strict=True))
            old = new


def test_the_batch_host_trains_and_unequal_nodes_stay_in_slurms_order():
    assert layout.choose(NodeRequest(4, 2, 2), "abcd", batch_host="d") == NodeLayout(("a", "d"), 4)
    assert layout.choose(NodeRequest(5, 3, 1), "acd", previous="abc") == NodeLayout(
        ("a", "c", "d"), 5
    )


def test_lost_nodes_are_appended_as_lines_and_not_through_a_link(tmp_path):
    path = tmp_path / "exclude"
    path.write_text("n1  # slow")
    exclude.append(str(path), ["n2", "n3"])
    assert exclude.read(str(path)) == ["n1", "n2", "n3"]
    (tmp_path / "link").symlink_to(path)
    with pytest.raises(PermissionError):
        exclude.append(str(tmp_path / "link"), ["n4"])


@pytest.fixture
def printed(tmp_path, monkeypatch, capsys):
    """A function that returns srun's options in a job of 4 nodes with 2 tasks each."""
    (tmp_path / "srun").touch(0o755)
    (tmp_path / "train.py").touch()
    (tmp_path / "bad").write_text("n[2-3]\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(command, "find_mpi", lambda: command.Library("MPICH", (5,), ""))
    job = {"JOB_ID": 7, "JOB_NUM_NODES": 4, "JOB_NODELIST": "n[1-4]", "NTASKS": 8}
    for name, value in job.items():
        monkeypatch.setenv(f"SLURM_{name}", str(value))

    def printed(flags):
        assert main.main([*flags.split(), "--print", "train.py"]) == 0
        return set(shlex.split(capsys.readouterr().out))

    return printed


@pytest.mark.parametrize(
    "flags, ranks, nodes",
    [
        ("", 8, "n1,n2,n3,n4"),
        ("-n 3", 3, "n1,n2,n3"),
        ("--spare-nodes 1", 6, "n1,n2,n3"),
        ("--nodes 2 --spare-nodes 1 --exclude bad", 4, "n1,n4"),
        ("-n 6 --nodes 3 --min-nodes 1 --exclude bad", 4, "n1,n4"),
        ("--exclude bad", 4, "n1,n4"),
    ],
)
def test_the_first_attempt_follows_the_options(printed, flags, ranks, nodes):
    words = printed(f"--max-restarts 1 {flags}")
    assert {f"--ntasks={ranks}", f"--nodelist={nodes}", "SLURM_OVERLAP=1"} < words


def test_without_restarts_slurm_chooses_the_nodes(printed):
    assert not any("nodelist" in word or "OVERLAP" in word for word in printed("--nodes 2"))


@pytest.mark.parametrize(
    "flags, message",
    [
        ("--spare-nodes 1 --max-restarts 0", "add --max-restarts"),
        ("--min-nodes 1 --by srun", "which --by replaces"),
        ("--spare-nodes 1 -H a,b", "which -H replaces"),
        ("--spare-nodes 4", "from 0 to 3"),
        ("--spare-nodes=-1", "from 0 to 3"),
        ("--nodes 5", "the job has only 4"),
        ("--nodes 3 --spare-nodes 2", "the job has only 4"),
        ("--spare-nodes 1 --min-nodes 4", "give at most 3"),
        ("--min-nodes 0", "at least 1"),
    ],
)
def test_options_that_cannot_work_are_refused(printed, flags, message):
    with pytest.raises(UsageError, match=message):
        printed(f"--max-restarts 1 {flags}")


def test_a_job_that_never_has_enough_nodes_is_not_requeued_for_ever(printed):
    words = ["--max-restarts", "1", "--min-nodes", "3", "--exclude", "bad", "train.py"]
    assert [main.main(["--run-dir", "run", *words]) for _ in range(3)] == [75, 75, 76]


def test_spare_nodes_need_a_slurm_job(printed, monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID")
    with pytest.raises(UsageError, match="needs a Slurm job"):
        printed("--max-restarts 1 -n 2 --spare-nodes 1")


def ask(nodes, dead=()):
    """Run `remote` with a launcher that fails as a whole if it is given a dead node."""
    groups = []

    def make_step(group):
        groups.append(list(group))
        lines = [f"mpitrain-node {n} {news}" for n in group for news in ("started", "exit 0")]
        argv = ["printf", r"%s\n", *(["unreachable"] if set(group) & set(dead) else lines)]
        return remote.JobStep(argv, {"PATH": "/usr/bin:/bin"}, {node: node for node in group})

    limits = remote.Limits(60.0, 60.0)
    return remote.run(nodes, make_step, limits, lambda: False, lambda: nodes), groups


def test_one_command_serves_a_thousand_healthy_nodes():
    nodes = [f"n{number}" for number in range(1000)]
    result, groups = ask(nodes)
    assert result.codes == dict.fromkeys(nodes, 0) and groups == [nodes]


@pytest.mark.long
def test_a_dead_node_does_not_take_healthy_ones_with_it():
    nodes = [f"n{number}" for number in range(70)]
    result, _ = ask(nodes, dead=["n5"])
    assert set(nodes) - set(result.codes) == {"n5"} and result.message == "unreachable"


def test_a_command_that_hangs_is_ended_at_the_limit():
    step = remote.JobStep(["/bin/sleep", "600"], {}, {"a": "a"})
    result = remote.run(["a"], lambda _: step, remote.Limits(0.01, 0.01), lambda: False)
    assert not (result.started or result.succeeded)
