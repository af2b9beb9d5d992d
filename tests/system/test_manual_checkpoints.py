"""The examples of checkpoints.md, resume.md and data.md give the results of plain torch."""

import re
import shlex
import shutil
from contextlib import suppress

import h5py
import numpy
import pytest
import torch
from pages import DOCS, blocks
from safetensors.torch import load_file
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.cli import inspect

pytestmark = pytest.mark.long


def new_model():
    return torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def loss_of(model, x):
    return mse_loss(model(x), x.mean(dim=1, keepdim=True))


def train_step(model, optimizer, x):
    optimizer.zero_grad()
    loss_of(model, x).backward()
    optimizer.step()


def assert_weights(found, expected):
    """Allow for the rounding of float32 sums in another order, over about 100 steps."""
    assert_close(found, expected, rtol=0, atol=1e-6)


def loaded(state_dict):
    model = new_model()
    model.load_state_dict(state_dict)
    return model


def runs_of(page, arguments):
    return [run for run in page.runs if run.command.endswith(f".py {arguments}".strip())]


def last_number(run):
    return float(re.findall(r"\d+\.\d+", run.output)[-1])


def fragment(page, word):
    """Return the only Python block of a page that has no file name and contains `word`."""
    (text,) = [x.text for x in blocks(page, "python") if word in x.text and not x.file_name]
    return text


def steps_in(folder):
    return sorted(int(path.stem.removeprefix("step-")) for path in folder.glob("step-*.h5"))


# checkpoints.md


@pytest.fixture(scope="module")
def plain():
    """Return the weights after each step of one process that trains on both ranks' batches."""
    torch.manual_seed(0)
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    weights = {}
    for step in range(1, 136):
        x = torch.cat([torch.randn(32, 64, generator=each) for each in generators])
        train_step(model, optimizer, x)
        weights[step] = flat(model)
    return weights


def test_resumes_after_every_kind_of_save_have_the_weights_of_plain_torch(manual, plain):
    launches = [run for run in manual.follow("checkpoints.md").runs if run.weights]
    assert len(launches) == 6
    for run in launches:
        assert_weights(run.weights[1], plain[int(run.command.split()[-1])])


def test_the_exports_have_the_weights_of_plain_torch(manual, plain, monkeypatch):
    page = manual.follow("checkpoints.md")
    monkeypatch.chdir(page.folder)
    assert_weights(flat(loaded(torch.load("model.pt"))), plain[80])
    assert "mpitrain" not in (page.folder / "predict.py").read_text()
    model = new_model()
    exec(fragment("checkpoints.md", "load_file"), {"model": model})
    assert_weights(flat(model), plain[60])


def test_the_weights_alone_load_from_the_run_and_from_its_diverged_state(
    manual, plain, tmp_path, monkeypatch
):
    shutil.copytree(manual.follow("checkpoints.md").folder / "runs/mine", tmp_path / "runs/mine")
    model = new_model()
    monkeypatch.chdir(tmp_path)
    exec(fragment("checkpoints.md", "required"), {"mt": mt, "model": model})
    assert_weights(flat(model), plain[120])
    model[0].bias.data[0] = torch.nan
    with pytest.raises(mt.errors.Diverged):
        mt.Checkpoints("runs/mine").save(90, model=model)
    exec(fragment("checkpoints.md", "diverged"), {"mt": mt, "model": (model := new_model())})
    assert model[0].bias[0].isnan()


def test_the_best_model_has_the_lowest_held_out_loss(manual, plain):
    held_out = torch.randn(256, 64, generator=torch.Generator().manual_seed(100))
    model, losses = new_model(), {}
    for step in 20, 40, 60, 80:
        torch.nn.utils.vector_to_parameters(plain[step], model.parameters())
        losses[step] = loss_of(model, held_out).item()
    best = loaded(load_file(manual.follow("checkpoints.md").folder / "best.safetensors"))
    assert_weights(flat(best), plain[min(losses, key=losses.get)])


def test_the_snapshot_example_saves_and_close_keeps_its_last_snapshot(manual, plain, tmp_path):
    folder = shutil.copytree(manual.follow("checkpoints.md").folder, tmp_path / "page")
    assert steps_in(folder / "runs/mine") == [80, 100, 120]
    program = (folder / "train.py").read_text().replace(" or step == last", "")
    manual.run(program.replace("sys.argv[1]", "137"), folder)
    model = new_model()
    with mt.Checkpoints(folder / "runs/mine", comm="self") as checkpoints:
        assert checkpoints.load(model=model) == 135
    assert_weights(flat(model), plain[135])


def test_the_commands_of_the_table_work(manual, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(manual.follow("checkpoints.md").folder, tmp_path / "page"))
    commands = re.findall(r"(?m)^\| `mpitrain ckpt (.*?)`", (DOCS / "checkpoints.md").read_text())
    assert len(commands) == 6
    for argv in map(shlex.split, commands):
        assert inspect.main(argv) == (argv[0] == "diff"), argv


def test_mode_and_comm_choose_the_files_and_the_ranks(manual, tmp_path):
    manual.run(
        "import torch, mpitrain as mt\n"
        "torch.distributed.init_process_group('mpitrain')\n"
        + fragment("checkpoints.md", "sharded")
        + fragment("checkpoints.md", "together")
        + "for step, each in enumerate([checkpoints, together, alone], 1):\n"
        "    with each:\n"
        "        each.save(step, extra={'step': step})\n",
        tmp_path,
    )
    saved = {str(path.relative_to(tmp_path / "runs")) for path in tmp_path.glob("runs/*/step-*")}
    alone = {f"rank-{rank}/step-00000003.h5" for rank in range(2)}
    assert saved == {"mine/step-00000001.h5", "mine/step-00000002.h5", *alone}
    assert (tmp_path / "runs/mine/step-00000001.h5").is_dir()


# resume.md


def train_epochs(rates):
    """Return the model of one process, and its mean loss on rank 0's samples in the last epoch."""
    torch.manual_seed(0)
    inputs = torch.randn(640, 64)
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.5)
    order = mt.Sampler(640, 64, comm="self")
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        losses = []
        for indices in order:
            x = inputs[list(map(int, indices))]
            losses.append(loss_of(model, x[:32]).item())
            train_step(model, optimizer, x)
    return model, numpy.mean(losses)


RATES = [0.02 * 0.8**epoch for epoch in range(3)]


def test_a_resume_within_an_epoch_is_exact(manual):
    page = manual.follow("resume.md")
    (whole,), (resumed,) = runs_of(page, "runs/whole"), runs_of(page, "runs/stopped")
    assert torch.equal(resumed.weights[0], whole.weights[0])
    assert_weights(whole.weights[0], flat(train_epochs(RATES)[0]))


def test_a_resume_on_one_rank_has_the_weights_of_plain_torch(manual):
    model = new_model()
    with mt.Checkpoints(manual.follow("resume.md").folder / "runs/moved", comm="self") as saved:
        assert saved.load(model=model) == 30
    assert_weights(flat(model), flat(train_epochs(RATES)[0]))


def test_a_running_sum_covers_the_batches_before_the_stop(manual):
    resumed = runs_of(manual.follow("resume.md"), "runs/meter")[0]
    printed = float(re.search(r"epoch 1: \D*(\S+)", resumed.output)[1])
    assert printed == pytest.approx(train_epochs(RATES[:2])[1], abs=1e-6)


def test_an_extended_run_continues_at_the_new_rate(manual):
    extended = runs_of(manual.follow("resume.md"), "runs/meter")[1]
    expected, _ = train_epochs([*RATES, 0.01 * 0.8**3, 0.01 * 0.8**4])
    assert_weights(extended.weights[0], flat(expected))


def test_other_libraries_resume_like_a_run_that_saved_and_went_on(manual):
    page = manual.follow("resume.md")
    save = "    if step == 9:\n        parts['optimizer'].state_dict()\n"
    program = (page.folder / "train_dcp.py").read_text()
    program = program.replace("int(sys.argv[1]), int(sys.argv[2])", "0, 20")
    whole = manual.run(program.replace("optimizer.step()\n", "optimizer.step()\n" + save))
    with_dcp, with_torch_save = runs_of(page, "10 20")
    assert torch.equal(with_dcp.weights[1], whole.weights[1])
    assert torch.equal(with_torch_save.weights[1], whole.weights[1])


class Stop(Exception):
    pass


class Stream:
    position = 0

    def __iter__(self):
        while self.position < 4:
            self.position += 1
            yield torch.tensor([self.position])
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def batches_of(source, directory, stop_at=None):
    """Run a fragment's loop, and return what it trained on. It saves and stops at `stop_at`."""
    seen = []

    def record(*batches):
        seen.append(torch.cat(batches).tolist())
        if len(seen) == stop_at:
            parts = {"model": model, "optimizer": names["optimizer"], "data": names.get("loop")}
            names["checkpoints"].save(stop_at, **names.get("parts", parts))
            raise Stop

    model = torch.nn.Linear(1, 1)
    names = {"mt": mt, "model": model, "stream": Stream(), "train_step": record}
    names["optimizer"] = torch.optim.SGD(model.parameters())
    for seed, prefix in enumerate(["", "other_"]):
        sampler = names[f"{prefix}sampler"] = mt.Sampler(8, 2, seed=seed, comm="self")
        names[f"{prefix}loader"] = torch.utils.data.DataLoader(range(8), batch_sampler=sampler)
    with mt.Checkpoints(directory, comm="self") as names["checkpoints"], suppress(Stop):
        exec(source, names)
    return seen


@pytest.mark.parametrize("word", ["other_sampler", "mt.Loop"])
def test_two_loaders_and_a_stream_resume_at_the_next_batch(word, tmp_path):
    source = fragment("resume.md", word)
    whole = batches_of(source, tmp_path / "whole")
    assert len(whole) == 12
    assert batches_of(source, tmp_path, stop_at=6) + batches_of(source, tmp_path) == whole


class Noise(torch.utils.data.Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        return torch.rand(())


def test_seeded_augmentation_does_not_depend_on_the_workers_seeds():
    drawn = []
    for seed in range(2):
        torch.manual_seed(seed)
        names = {"dataset": Noise(), "sampler": mt.Sampler(8, 2, comm="self")}
        exec("from torch.utils.data import DataLoader\n" + fragment("resume.md", "Seeded"), names)
        names["loader"].num_workers = 0  # starting them would take longer than the other tests
        drawn.append(torch.cat(list(names["loader"])))
    assert torch.equal(*drawn)


# data.md


def read(folder, *names):
    arrays = []
    for name in names:
        with h5py.File(folder / "data" / f"{name}.h5") as file:
            arrays.append(torch.from_numpy(file["x"][:]))
    return torch.cat(arrays)


def train_on_files(folder, **options):
    inputs = read(folder, "train-0", "train-1")
    torch.manual_seed(0)
    model = new_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    order = mt.Sampler(1000, 64, comm="self", **options)
    for _ in range(2):
        batches = [list(map(int, indices)) for indices in order]
        assert len(numpy.unique(batches)) == 960
        for indices in batches:
            train_step(model, optimizer, inputs[indices])
    return model


def test_training_and_validation_from_files_are_those_of_plain_torch(manual):
    page = manual.follow("data.md")
    _, trained, validated, *_ = page.runs
    model = train_on_files(page.folder)
    assert_weights(trained.weights[0], flat(model))
    expected = loss_of(model, read(page.folder, "valid")).item()
    assert last_number(validated) == pytest.approx(expected, abs=1e-6)


def test_staged_files_train_in_the_order_of_the_chunk_shuffle(manual):
    page = manual.follow("data.md")
    model = train_on_files(page.folder, chunks=[(500, 32), (500, 32)])
    assert_weights(page.runs[-1].weights[0], flat(model))
    copies = [path.read_bytes() for path in page.folder.glob("scratch/mpitrain-staged-*/*/*")]
    assert sorted(copies) == sorted(path.read_bytes() for path in page.folder.glob("data/train*"))


def test_the_transform_normalizes_each_sample(manual, monkeypatch):
    folder = manual.follow("data.md").folder
    monkeypatch.chdir(folder)
    names = {"mt": mt, "sampler": [[0]]}
    exec("from torch.utils.data import DataLoader\n" + fragment("data.md", "transform"), names)
    x = read(folder, "train-1")[0]
    assert_close(names["dataset"][500][0], (x - x.mean()) / x.std())


def test_windows_and_missing_integers_are_decoded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "era5").mkdir()
    for first in 0, 4:
        with h5py.File(f"era5/{first}.nc", "w") as file:
            file["t2m"] = numpy.arange(first, first + 4, dtype="int16")
            file["cloud_type"] = numpy.ones(4, "int16")
            file["t2m"].attrs["scale_factor"] = 0.5
            file["cloud_type"].attrs["_FillValue"] = numpy.int16(-1)
    names = {"mt": mt}
    exec(fragment("data.md", "t2m"), names)
    assert (names["now"], names["later"]) == (0.0, 3.0)
    exec(fragment("data.md", "keep_integers"), names)
    assert names["dataset"][0].is_floating_point()


WORKERS = """
import torch
import mpitrain as mt

if __name__ == "__main__":
    comm = mt.init()
    dataset = mt.HDF5Dataset("images.h5", ["images", "labels"])
    loader = torch.utils.data.DataLoader(
        dataset, batch_sampler=mt.Sampler(32, 4), num_workers=1, multiprocessing_context="{method}"
    )
    images, labels = map(torch.cat, zip(*loader))
    assert torch.equal(images[:, 1, 1].long(), labels)
    print(sorted(comm.all_gather(labels).flatten().tolist()))
"""


@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_the_workers_of_two_ranks_read_every_sample_once(manual, method):
    folder = manual.new_folder()
    with h5py.File(folder / "images.h5", "w") as file:
        file["labels"] = numpy.arange(32)
        images = numpy.arange(32.0).repeat(4).reshape(32, 2, 2)
        file.create_dataset("images", data=images, chunks=(1, 2, 2), compression="gzip")
    (folder / "read.py").write_text(WORKERS.format(method=method))
    run = manual.execute("mpitrain launch -n 2 read.py", folder, may_share=method == "fork")
    assert f"[1] {list(range(32))}" in run.output
