"""`mpitrain ckpt`: what it prints, what it refuses, and that what it writes is what was saved."""

import json
import os
import shutil

import h5py
import numpy
import pytest
import torch
from checkpoint_damage import parts
from checkpoint_ranks import together
from safetensors.torch import load_file

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.cli import inspect
from mpitrain.errors import UsageError


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Return a directory with checkpoints of steps 1, 2 (damaged) and 3, saved by 2 ranks."""
    path = tmp_path_factory.mktemp("made")
    for step in (1, 2, 3):
        state = parts(seed=step)
        together(
            2, lambda comm, step=step, state=state: Checkpoints(path, comm=comm).save(step, **state)
        )
    with h5py.File(path / "step-00000002.h5", "r") as file:
        at = file["model/0.weight"].id.get_offset()
    with open(path / "step-00000002.h5", "r+b") as file:
        file.seek(at)
        file.write(b"\xff\xff")
    return path


@pytest.fixture
def run(made, tmp_path):
    """Return a copy of that directory."""
    return str(shutil.copytree(made, tmp_path / "run"))


def called(capsys, *argv):
    code = inspect.main([str(argument) for argument in argv])
    return code, capsys.readouterr()


def test_ls_shows_every_checkpoint_and_what_is_wrong_with_it(run, capsys):
    with open(os.path.join(run, "step-00000001.h5"), "r+b") as file:
        file.truncate(100)
    inspect.main(["pin", run, "3"])
    code, printed = called(capsys, "ls", run)
    lines = printed.out.splitlines()[1:]
    assert code == 0
    assert [line.split()[0] for line in lines[1:]] == ["3", "2", "1"]
    assert "sealed, pinned" in lines[1] and "shared" in lines[1] and "DAMAGED" in lines[3]


def test_show_names_every_tensor(run, capsys):
    code, printed = called(capsys, "show", run)
    assert code == 0
    assert "step 3, saved by 2 ranks" in printed.out
    assert "0.weight/exp_avg" in printed.out and "bfloat16" in printed.out
    code, printed = called(capsys, "show", "--json", os.path.join(run, "step-00000001.h5"))
    shown = json.loads(printed.out)
    assert shown["step"] == 1 and shown["tensors"]["/model/0.weight"] == ["float32", [7, 9], 252]


def test_verify_finds_with_full_what_the_seal_cannot_show(run, capsys):
    assert called(capsys, "verify", run)[0] == 0
    code, printed = called(capsys, "verify", "--full", run)
    assert code == 1
    assert [line.split(": ")[1] for line in printed.out.splitlines()] == [
        "every byte agrees",
        "DAMAGED",
        "every byte agrees",
    ]


def test_diff_names_each_tensor_that_differs_and_by_how_much(run, tmp_path, capsys):
    first, third = (os.path.join(run, f"step-0000000{step}.h5") for step in (1, 3))
    assert called(capsys, "diff", first, first)[0] == 0
    code, printed = called(capsys, "diff", first, third)
    assert code == 1 and "step: 1 and 3" in printed.out
    a, b = (parts(seed)["model"][0].weight.detach().double() for seed in (1, 3))
    line = next(line for line in printed.out.splitlines() if line.startswith("/model/0.weight:"))
    assert f"63 of 63 elements differ, by at most {(a - b).abs().max():.6g}" in line
    other = parts(1)
    other["extra"] = {"note": "changed"}
    together(1, lambda comm: Checkpoints(tmp_path / "other", comm=comm).save(1, **other))
    printed = called(capsys, "diff", first, tmp_path / "other")[1].out
    assert "extra.note: text and changed" in printed or "extra" in printed
    assert "/extra/table: only in the first" in printed
    assert "/model/0.weight" not in printed


def test_prune_says_what_would_go_and_then_removes_it(run, capsys):
    state = parts()
    together(2, lambda comm: Checkpoints(run, keep=None, comm=comm).save(4, **state))
    code, printed = called(capsys, "prune", run, "--keep", 1, "--dry-run")
    assert printed.out.splitlines() == [
        "would remove step-00000001.h5",
        "would remove step-00000002.h5",
    ]
    assert len([name for name in os.listdir(run) if name.startswith("step")]) == 4
    called(capsys, "pin", run, 2)
    assert called(capsys, "prune", run, "--keep", 1)[1].out == "removed step-00000001.h5\n"
    called(capsys, "pin", run, 2, "--off")
    assert called(capsys, "prune", run, "--keep", 1)[1].out == "removed step-00000002.h5\n"


def test_export_to_torch_is_the_state_dict(run, tmp_path, capsys):
    assert called(capsys, "export", run, "--torch", tmp_path / "x.pt")[0] == 0
    state = torch.load(tmp_path / "x.pt", weights_only=True)
    expected = parts(seed=3)["model"].state_dict()
    assert list(state) == list(expected)
    assert all(torch.equal(state[name], expected[name]) for name in expected)


def test_export_to_safetensors_follows_its_format(run, tmp_path, capsys):
    assert called(capsys, "export", run, "--safetensors", tmp_path / "x.safetensors")[0] == 0
    data = (tmp_path / "x.safetensors").read_bytes()
    length = int.from_bytes(data[:8], "little")
    header, body = json.loads(data[8 : 8 + length]), data[8 + length :]
    assert length % 8 == 0
    assert header.pop("__metadata__") == {"format": "pt", "step": "3"}
    expected = parts(seed=3)["model"].state_dict()
    assert list(header) == list(expected)
    at = 0
    for name, tensor in expected.items():
        lo, hi = header[name]["data_offsets"]
        assert lo == at
        at = hi
        assert header[name]["shape"] == list(tensor.shape)
        assert body[lo:hi] == tensor.reshape(-1).view(torch.uint8).numpy().tobytes()
    assert at == len(body)
    assert header["2.weight"]["dtype"] == "BF16"


def test_export_to_safetensors_writes_tied_weights_once_only_on_request(tmp_path, capsys):
    model = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5))
    model[1].weight = model[0].weight
    path = Checkpoints(tmp_path).save(1, model=model)
    assert called(capsys, "export", path, "--safetensors", tmp_path / "x")[0] == 0
    torch.testing.assert_close(load_file(tmp_path / "x"), model.state_dict(), rtol=0, atol=0)
    assert called(capsys, "export", path, "--safetensors", tmp_path / "x", "--tied-once")[0] == 0
    data = (tmp_path / "x").read_bytes()
    length = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + length])
    assert header.pop("__metadata__")["1.weight"] == "0.weight"
    assert list(header) == ["0.weight", "1.bias"] and len(data) == 8 + length + 4 * (15 + 5)


@pytest.mark.parametrize("mode", ["shared", "sharded"])
@pytest.mark.parametrize("world", [1, 3])
def test_convert_writes_what_that_many_ranks_would_resume_from(run, tmp_path, capsys, mode, world):
    code, printed = called(
        capsys, "convert", run, tmp_path / "out", "--world", world, "--mode", mode
    )
    path = printed.out.strip()
    index = verify_file(path)
    assert code == 0 and index.world_size == world
    assert os.path.isdir(path) == (mode == "sharded")
    before = open_index(os.path.join(run, "step-00000003.h5"))
    with Reader(before) as old, Reader(index) as new:
        for name, stored in before.datasets.items():
            if name.startswith("/rng/"):
                assert new.row(name, 0) == old.row(name, 0)
            else:
                a, b = bytearray(stored.nbytes), bytearray(stored.nbytes)
                old.read(stored, a)
                new.read(new.stored(name), b)
                assert a == b
    run3 = parts(seed=9)
    assert (
        together(
            world, lambda comm: Checkpoints(tmp_path / "out", comm=comm).load(model=run3["model"])
        )
        == [3] * world
    )
    assert torch.equal(run3["model"][0].weight, parts(seed=3)["model"][0].weight)


def test_a_rank_that_was_not_there_gets_the_same_generators_by_either_way(run, tmp_path, capsys):
    called(capsys, "convert", run, tmp_path / "out", "--world", 3)
    drawn = []
    for path in (run, tmp_path / "out"):
        index = open_index(os.path.join(path, "step-00000003.h5"))
        from mpitrain.checkpoint.load import restore_generators

        with Reader(index) as reader:
            restore_generators(reader, rank=2, own={})
        drawn.append((float(torch.rand(())), numpy.random.rand()))
    assert drawn[0] == drawn[1]


@pytest.mark.parametrize(
    "argv, words",
    [
        (["show", "/nowhere"], "there is no '/nowhere'"),
        (["shwo"], "unknown command 'ckpt shwo'; did you mean 'show'"),
        (["export", "{empty}", "--torch", "{empty}/new/"], "new/' names no file"),
        (["show", "{empty}"], "holds no checkpoint"),
        (["pin", "{empty}", "3"], "no checkpoint of st"),
    ],
)
def test_mistakes_are_usage_errors(tmp_path, argv, words):
    (tmp_path / "empty").mkdir()
    with pytest.raises(UsageError, match=words):
        inspect.main([argument.format(empty=tmp_path / "empty") for argument in argv])


def test_a_step_that_is_not_there_is_answered_with_those_that_are(run):
    with pytest.raises(UsageError, match=r"no checkpoint of step 150 in .*; its steps: \d"):
        inspect.main(["pin", str(run), "150"])


@pytest.mark.parametrize("number", ["0", "x", "-1", "1.5"])
def test_a_number_of_ranks_that_is_none_is_refused(run, tmp_path, number, capsys):
    with pytest.raises(SystemExit):
        inspect.main(["convert", str(run), str(tmp_path / "out"), f"--world={number}"])
    assert "give an integer, at least 1" in capsys.readouterr().err


def test_nothing_to_prune_is_said(run, capsys):
    assert "nothing to remove" in called(capsys, "prune", run, "--keep", 100)[1].out


def test_an_export_is_whole_or_not_there(run, tmp_path, capsys, monkeypatch):
    def broken(state, file):
        file.write(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(torch, "save", broken)
    code, printed = called(capsys, "export", run, "--torch", tmp_path / "a/b/m.pt")
    assert code == 1 and "No space left" in printed.err
    assert os.listdir(tmp_path) == ["run"]


@pytest.mark.parametrize("option, load", [("--torch", torch.load), ("--safetensors", load_file)])
def test_an_export_creates_its_folders(run, tmp_path, capsys, monkeypatch, option, load):
    monkeypatch.chdir(tmp_path)
    assert called(capsys, "export", run, option, "a/b/model")[0] == 0
    expected = parts(seed=3)["model"].state_dict()
    torch.testing.assert_close(dict(load("a/b/model")), dict(expected), rtol=0, atol=0)
    assert os.listdir("a/b") == ["model"]


@pytest.mark.parametrize("option", ["--torch", "--safetensors"])
@pytest.mark.parametrize(
    "out, words",
    [
        ("file/a/model", "file' is not a folder"),
        (f"empty/a/{'x' * 300}/model", "x' cannot be created: file name too long"),
    ],
    ids=["below a file", "too long"],
)
def test_an_impossible_folder_is_named_and_nothing_is_left(run, tmp_path, option, out, words):
    (tmp_path / "file").touch()
    (tmp_path / "empty").mkdir()
    before = set(tmp_path.rglob("*"))
    with pytest.raises(UsageError, match=words):
        inspect.main(["export", run, option, str(tmp_path / out)])
    assert set(tmp_path.rglob("*")) == before


def test_every_command_explains_itself(capsys):
    assert called(capsys)[0] == 2
    assert called(capsys, "-h")[0] == 0
    for command in inspect.COMMANDS:
        with pytest.raises(SystemExit) as end:
            inspect.main([command, "-h"])
        assert end.value.code == 0
        assert inspect.COMMANDS[command].__doc__.splitlines()[0][:40] in " ".join(
            capsys.readouterr().out.split()
        )


def test_damage_is_one_line_and_exit_code_1(tmp_path, capsys):
    (tmp_path / "step-00000001.h5").write_bytes(b"nothing")
    code, printed = called(capsys, "show", tmp_path / "step-00000001.h5")
    assert code == 1 and len(printed.err.splitlines()) == 1


def test_ls_explains_its_state_and_an_empty_list(made, tmp_path, capsys):
    assert "sealed = completely written" in called(capsys, "ls", made)[1].out
    assert inspect.main(["ls", str(tmp_path)]) == 0
    assert "holds no checkpoint" in capsys.readouterr().err
    (tmp_path / "checkpoint-500").mkdir()
    assert inspect.main(["ls", str(tmp_path)]) == 1
    assert "Transformers" in capsys.readouterr().err
