"""The guides are accurate: their code runs, the drawing matches its command, their names exist."""

import re
import shlex
import sys
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy
import pytest
import torch
from launched import PROGRAMS, execute, in_turn, mpitrain

import mpitrain as mt
from mpitrain.comm.communicator import Communicator

DOCS = Path(__file__).resolve().parents[2] / "docs"


def snippets(page):
    """Return the Python code blocks of a page."""
    return re.findall("```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL)


SCHEDULES = (DOCS / "schedules.md").read_text()
MIGRATION = (DOCS / "from-ddp-and-horovod.md").read_text()
EXAMPLES = DOCS.parent / "jobs" / "examples"
VALIDATION = (EXAMPLES / "validation.py").read_text()
THREE_WAYS = f"import sys\nsys.path.append({str(EXAMPLES)!r})\nimport three_ways"
(ACCUMULATION,) = snippets("from-ddp-and-horovod.md")


def quietly(source):
    """Return a program that fails if `source` warns."""
    imports = f"import sys\nsys.path.append({str(PROGRAMS)!r})\nimport strict\n"
    return f"{imports}with strict.quiet():\n    exec({source!r})\n"


def losses(name, text):
    found = re.findall(rf"{name}: epoch (\d), loss ([\d.]+)", text)
    assert [epoch for epoch, _ in found] == ["0", "1", "2"], text
    return [float(loss) for _, loss in found]


@pytest.fixture(scope="module")
def run(shell, tmp_path_factory):
    """Return a function that gives the directory in which a program has run on two ranks."""
    folder = tmp_path_factory.mktemp("docs")
    programs = {
        "three_ways": THREE_WAYS,
        "validation": VALIDATION,
        "stops": STOPS,
        "schedules": SCHEDULE_SETUP + "".join(map(with_a_step, snippets("schedules.md"))),
        "methods": METHODS,
        "hdf5": HDF5.replace("START_METHOD", "fork"),
    }
    programs = {name: quietly(source) for name, source in programs.items()}
    programs["wrong_resume"] = WRONG_RESUME_PROGRAM
    launch = in_turn(2, programs, folder, shell)
    write_images(folder / "hdf5")
    return lambda name: launch.check(name) and folder / name


@pytest.mark.long
def test_the_three_programs_print_the_same_losses(run):
    output = (run("three_ways") / "output.0").read_text()
    expected, *others = (losses(name, output) for name in ("DDP", "mpitrain", "Horovod"))
    assert others == [pytest.approx(expected, abs=2e-5)] * 2


def validated_in_one_process(epochs):
    """Return the errors that the example has in plain torch, on the same samples."""
    told = {}
    start = VALIDATION.partition("optimizer = ")[0].replace("mt.init()", "alone")
    exec(start, {"alone": SimpleNamespace(rank=0, size=1, device="cpu")}, told)
    model, train, valid = told["model"], told["train"], told["valid"]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
    order = mt.Sampler(len(train), 64, comm=SimpleNamespace(rank=0, size=1))
    errors = []
    for _ in range(epochs):
        for x, y in torch.utils.data.DataLoader(train, batch_sampler=order):
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
        x, y = (torch.stack(part) for part in zip(*valid, strict=True))
        errors.append((model(x) - y).square().mean().item())
        scheduler.step(errors[-1])
    return errors


@pytest.mark.long
def test_validation_on_two_ranks_is_that_of_one_process(run, environ):
    folder = run("validation")
    lines = (folder / "output.0").read_text().splitlines()
    found = [float(line.partition("validation ")[2]) for line in lines]
    assert found == pytest.approx(validated_in_one_process(5), abs=2e-4)
    assert found[-1] < found[0] / 10
    assert list((folder / "runs/validation/best").glob("step-*.h5"))
    page = mpitrain("report", folder / "runs/validation", environ=environ, code=0).stdout
    assert "over steps 1 to 60" in page


def test_the_drawing_is_what_the_command_prints(environ):
    command, drawing = re.search(
        r"^    (mpitrain simulate step .*)\n\n```\n(.*?)```", SCHEDULES, re.MULTILINE | re.DOTALL
    ).groups()
    printed = mpitrain(*shlex.split(command)[1:], environ=environ, code=0).stdout
    assert printed == drawing


SCHEDULE_SETUP = """
import torch, mpitrain as mt
comm = mt.init()
model = torch.nn.Linear(4, 1)
batches = [(torch.randn(2, 4), torch.randn(2, 1))]
backbone = torch.nn.Linear(4, 4)
sgd = torch.optim.SGD(model.parameters())
"""


def with_a_step(snippet):
    step = r"\1torch.nn.functional.mse_loss(model(x), y).backward(); optimizer.step()"
    return re.sub(r"(?m)^( *)\.\.\.$", step, snippet)


@pytest.mark.long
def test_the_snippets_of_the_schedules_run(run):
    assert "DistributedOptimizer" in (run("schedules") / "train.py").read_text()


def test_the_names_of_the_table_exist():
    table = MIGRATION.partition("## Equivalents")[2].partition("\n## ")[0]
    ours = " ".join(row.split("|")[3] for row in table.splitlines() if row.startswith("| "))
    assert "optimizer.no_sync" in ours
    for name in set(re.findall(r"\bmt\.(\w+)", ours)):
        assert name in mt.__all__, name
    for name in set(re.findall(r"\boptimizer\.(\w+)", ours)):
        assert hasattr(mt.DistributedOptimizer, name), name
    slots = {"rank", "size", "local_rank"}  # of each Communicator, not of the class
    for name in set(re.findall(r"\bcomm\.(\w+)", ours)) - slots:
        assert hasattr(Communicator, name), name


STOPS = f"""
import contextlib
for stop in 7, 24, 0:  # within an epoch, at its last batch, and never
    with contextlib.suppress(SystemExit):
        exec({VALIDATION.replace("mt.should_stop()", "step == stop")!r})
    checkpoints.close()
    best.close()
    assert step == (stop or 60)
"""


@pytest.mark.long
def test_the_validation_example_prints_the_same_after_stops(run):
    assert (run("stops") / "output.0").read_text() == (run("validation") / "output.0").read_text()


WRONG_RESUME_PROGRAM = f"""
import logging
logging.getLogger().addHandler(handler := logging.FileHandler("warnings.log"))
{VALIDATION.partition("for epoch in")[0]}
for epoch in sampler.epochs(3):
    for _ in sampler.batches(loader):
        step += 1
    checkpoints.save(step, **parts)
    scheduler.step(1.0)
logging.getLogger().removeHandler(handler)
"""


@pytest.mark.long
def test_a_scheduler_that_steps_after_the_save_gets_a_warning(run):
    assert "scheduler.step()" in (run("wrong_resume") / "warnings.log").read_text()


METHOD_SETUP = """
import itertools
import torch
import mpitrain as mt
comm = mt.init()
def make_model():
    return torch.nn.Linear(32, 32)
def loss_of(batch):
    return model(batch).square().mean()
def check_replicas():
    weights = comm.all_gather(model.weight.detach())
    assert torch.equal(weights[0], weights[1])
torch.manual_seed(comm.rank)
micro_batches = torch.randn(3, 4, 32)
batches = itertools.cycle(micro_batches)
scaler = torch.amp.GradScaler("cpu")
checkpoints = mt.Checkpoints("runs/mine")
"""
THREE_STEPS = """
for batch in micro_batches:
    optimizer.zero_grad()
    loss_of(batch).backward()
    optimizer.step()
"""


METHODS = METHOD_SETUP + "".join(
    f"model = make_model()\n{example}check_replicas()\n"
    for example in (
        snippets("compressors.md")[0].replace('"int8"', '"int8", scaler=scaler') + ACCUMULATION,
        snippets("local-sgd.md")[0].replace("...", THREE_STEPS),
        snippets("stragglers.md")[0],
    )
)


@pytest.mark.long
def test_the_examples_of_the_methods_leave_equal_replicas(run):
    assert list((run("methods") / "runs/mine").glob("step-*.h5"))


HDF5 = f"""
import torch
import mpitrain as mt
if __name__ == "__main__":
    comm = mt.init()
    {re.search("`(dataset = mt.HDF5Dataset.*?)`", (DOCS / "guide.md").read_text())[1]}
    loader = torch.utils.data.DataLoader(dataset, batch_sampler=mt.Sampler(len(dataset), 4),
                                         num_workers=1, multiprocessing_context="START_METHOD")
    images, labels = map(torch.cat, zip(*loader))
    assert torch.equal(images[:, 1, 1].long(), labels)
    print(sorted(comm.all_gather(labels).flatten().tolist()))
"""


def write_images(folder):
    (folder / "train").mkdir()
    with h5py.File(folder / "train" / "images.h5", "w") as file:
        file["labels"] = numpy.arange(32)
        images = numpy.arange(32.0).repeat(4).reshape(32, 2, 2)
        file.create_dataset("images", data=images, chunks=(1, 2, 2), compression="gzip")


@pytest.mark.long
def test_the_hdf5_dataset_is_read_by_forked_workers(run):
    assert (run("hdf5") / "output.1").read_text() == f"{list(range(32))}\n"


@pytest.mark.rare
def test_the_hdf5_dataset_is_read_by_workers_of_a_forkserver(environ, tmp_path):
    write_images(tmp_path)
    (tmp_path / "train.py").write_text(HDF5.replace("START_METHOD", "forkserver"))
    ended = mpitrain("launch", "-n", 2, "train.py", environ=environ, cwd=tmp_path, code=0)
    assert f"[1] {list(range(32))}" in ended.stdout


DDP_SETUP = """
import os, signal, sys
sys.modules["mpi4py"] = None  # importing it is an error
import torch
import torch.distributed as dist
import mpitrain as mt
dist.init_process_group("gloo")

def begin():
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
    return model, torch.optim.AdamW(model.parameters())

def train_step(step):
    generator = torch.Generator().manual_seed(2 * step + dist.get_rank())
    optimizer.zero_grad()
    model(torch.randn(4, 32, generator=generator)).square().mean().backward()
    optimizer.step()
    if (step, dist.get_rank()) == (5, 1):
        for _ in range(2):  # from Slurm, and from torchrun
            signal.raise_signal(signal.SIGTERM)
steps = 20
"""
DDP_CHECK = """
saved = step + 1
assert saved < 10 and state.in_sync and 0 < state.traffic.sent < state.traffic.dense / 4
results = []
for resumed in (False, True):
    if resumed:
        model, optimizer = begin()
        REGISTER
        assert checkpoints.load(model=model, optimizer=optimizer, state={"method": state}) == saved
    for step in range(saved, 15):
        train_step(step)
    results.append(model.module.weight.detach().clone())
assert results[0].equal(results[1])
checkpoints.close()
dist.barrier()
"""
DDP_EXIT = "os._exit(0)"  # gloo's threads sometimes abort while Python ends


@pytest.mark.long
def test_the_ddp_page_stops_and_resumes_under_torchrun_without_mpi(environ, tmp_path):
    register, loop = snippets("ddp.md")
    check = DDP_CHECK.replace("REGISTER", register)
    program = f"{DDP_SETUP}model, optimizer = begin()\n{register}{loop}{check}"
    (tmp_path / "ddp.py").write_text(quietly(program) + DDP_EXIT)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = execute(*command, "ddp.py", cwd=tmp_path, environ=environ)
    assert done.returncode == 0, done.stderr
    assert len(list((tmp_path / "runs/mine").glob("step-*.h5"))) == 1
