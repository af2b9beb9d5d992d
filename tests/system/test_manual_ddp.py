"""The pages on DDP, FSDP2, the backend, Horovod, porting and compiling agree with plain torch."""

import re
import runpy
import sys
from functools import reduce
from importlib.util import find_spec
from textwrap import dedent

import pytest
import torch
from launched import PROGRAMS, execute
from pages import DOCS, ROOT, apply_diff, blocks, shows
from torch.nn.functional import mse_loss, softplus
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.testing import assert_close
from torch.utils.data import DistributedSampler

import mpitrain as mt
from mpitrain.comm.communicator import Communicator

pytestmark = pytest.mark.long
STEPS = 40
RANKS = range(2)
LOCAL_SGD = '"lean_diloco"', "mt.LocalSGD(every=4)"  # whose result plain torch can compute


def new_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1)
    return torch.nn.Sequential(*layers)


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def sgd(model):
    return [torch.optim.SGD(model.parameters(), lr=0.05)]


def batches():
    """Return the pages' batches, by step and rank."""
    generators = [torch.Generator().manual_seed(rank) for rank in RANKS]
    return [[torch.randn(32, 64, generator=each) for each in generators] for _ in range(STEPS)]


def take_step(model, optimizers, x, max_norm=torch.inf):
    model.zero_grad()
    mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
    clip_grad_norm_(model.parameters(), max_norm)
    for optimizer in optimizers:
        optimizer.step()


def plain_torch(max_norm=torch.inf):
    """Return the weights of one process that trains on the batches of both ranks."""
    model = new_model()
    for pair in batches():
        take_step(model, sgd(model), torch.cat(pair), max_norm)
    return flat(model)


def plain_local_sgd(make_optimizers=sgd):
    """Return the weights of two models that train alone, and are averaged every four steps."""
    models = [new_model() for _ in RANKS]
    optimizers = [make_optimizers(model) for model in models]
    for step, pair in enumerate(batches(), start=1):
        for rank in RANKS:
            take_step(models[rank], optimizers[rank], pair[rank])
        if step % 4 == 0:
            for first, second in zip(*(model.parameters() for model in models), strict=True):
                first.data = (first.data + second.data) / 2
                second.data = first.data.clone()
    return flat(models[0])


def assert_trained(run, expected):
    assert_close(run.weights, [expected] * 2)


def assert_rounded(run, expected):
    """int8 is off by at most 1/254 of a block's largest value, once in each of its two phases."""
    first, second = run.weights
    assert first.equal(second)
    error = (first - expected).norm() / (expected - flat(new_model())).norm()
    assert 1e-5 < error < 2 / 254


def program(page, edits=0):
    """Return a page's train.py after its first `edits` diffs. It keeps its process group."""
    source, *diffs = (block.text for block in blocks(page) if block.file_name == "train.py")
    return reduce(apply_diff, diffs[:edits], source).replace("dist.destroy_process_group()\n", "")


def fragment(page, word):
    (text,) = (x.text for x in blocks(page, "python") if word in x.text and not x.file_name)
    return text


def with_lines(source, first, last, lines):
    """Replace the lines from the one that begins with `first` to the one that does with `last`."""
    start = source.index(f"\n{first}") + 1
    end = source.index("\n", source.index(f"\n{last}", start - 1) + 1) + 1
    return source[:start] + lines + source[end:]


# -- ddp.md and fsdp.md --------------------------------------------------------------------------


def test_compressed_ddp_is_plain_torch_but_for_rounding(manual):
    assert_rounded(manual.follow("ddp.md").runs[0], plain_torch())


def test_compressed_fsdp_is_plain_torch_but_for_rounding(manual):
    assert_rounded(manual.run(program("fsdp.md")), plain_torch())


def test_one_replica_is_sharded_saved_and_resumed_without_a_method(manual):
    source = program("fsdp.md", edits=2).replace("shards = 1", "shards = 2")
    source = re.sub(r', "state": \{.*\}(?=\})', "", source)
    source = re.sub(r"(?m)^( *).*\bstate[ .].*", r"\1pass", source)
    folder = manual.new_folder()
    assert_trained(manual.run(source, folder), plain_torch())
    assert_trained(manual.run(source, folder), plain_torch())


def test_ddp_takes_local_steps_and_evaluates_their_mean(manual):
    evaluation = f"""
held_out_x, held_out_y = torch.ones(1, 64), torch.ones(1, 1)
{fragment("ddp.md", "averaged_model")}
print(held_out_loss.item())
"""
    source = program("ddp.md", edits=1).replace(*LOCAL_SGD)
    assert_trained(manual.run(source), plain_local_sgd())

    within_a_round = source.replace("41", "39").partition("state.synchronize()")[0]
    run = manual.run(within_a_round + evaluation)
    assert not torch.equal(*run.weights)
    mean = new_model()
    torch.nn.utils.vector_to_parameters(sum(run.weights) / 2, mean.parameters())
    expected = (mean(torch.ones(64)).item() - 1) ** 2
    losses = re.findall(r"(?m)^\[\d\] ([\d.e-]+)$", run.output)
    assert list(map(float, losses)) == pytest.approx([expected] * 2, rel=1e-3)


@pytest.mark.parametrize("page", ["ddp.md", "fsdp.md"])
def test_a_loop_that_finishes_has_saved_its_trained_model(manual, page):
    folder = manual.follow(page).folder
    again = manual.run(program(page, edits=2), folder)
    assert "saved step 40" in again.output and "loss" not in again.output
    assert_trained(again, manual.follow("ddp.md").runs[1].weights[0])


def test_the_export_of_the_sharded_model_loads_in_plain_torch(manual):
    model = new_model()
    model.load_state_dict(torch.load(manual.follow("fsdp.md").folder / "model.pt"))
    assert_close(flat(model), manual.follow("ddp.md").runs[1].weights[0])


STOP_AND_RESUME = f"""
import os, signal, sys
sys.modules["mpi4py"] = None  # importing it is an error
sys.path.append({str(PROGRAMS)!r})
import strict, torch, torch.distributed as dist, mpitrain as mt

def run(source, at_step_5="pass"):
    names = dict(send_signals=send_signals)
    exec(source.replace("step()\\n", f"step()\\n    if step == 5: {{at_step_5}}\\n"), names)
    names["checkpoints"].close()
    return names["step"], list(names["net"].parameters())

def send_signals():
    if dist.get_rank() == 1:
        for _ in range(2):  # from Slurm, and from torchrun
            signal.raise_signal(signal.SIGTERM)

source = open("train.py").read()
with strict.quiet():
    stopped, _ = run(source, "send_signals()")
    assert 5 <= stopped < 10

    mt.should_stop = lambda: False
    source = source.replace("dist.init_process_group()", "")
    step, resumed = run(source)
    saves = f"step += 1\\n    if step == {{stopped + 1}}: checkpoints.save({{stopped}}, **parts)"
    _, unstopped = run(source.replace("step += 1", saves).replace("runs/mine", "runs/other"))
assert step == 40 and all(map(torch.equal, resumed, unstopped))
dist.barrier()
os._exit(0)  # gloo's threads sometimes abort while Python ends
"""


def test_the_ddp_page_stops_and_resumes_under_torchrun_without_mpi(environ, tmp_path):
    (tmp_path / "train.py").write_text(program("ddp.md", edits=2))
    (tmp_path / "check.py").write_text(STOP_AND_RESUME)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    done = execute(*command, "check.py", cwd=tmp_path, environ=environ)
    assert done.returncode == 0, done.stderr
    assert len(list((tmp_path / "runs/mine").glob("step-*.h5"))) == 2


def test_a_changing_loss_scale_changes_no_weight(manual):
    scaled = with_lines(program("ddp.md"), "state =", "state =", fragment("ddp.md", "GradScaler"))
    plain = scaled.replace(", scaler=scaler", "")
    scaled = scaled.replace("loss.backward()", "scaler.scale(loss).backward()")
    step = "scaler.step(optimizer); scaler.update(2.0 ** (step % 3))"
    scaled = scaled.replace("optimizer.step()", step)
    assert_close(manual.run(scaled).weights, manual.run(plain).weights)


def test_several_optimizers_take_local_steps_together(manual):
    def make_optimizers(model):
        return [*sgd(model[0]), torch.optim.AdamW(model[2].parameters())]

    source = with_lines(program("ddp.md"), "optimizer =", "state =", fragment("ddp.md", "AdamW"))
    source = source.replace("optimizer.zero_grad()", "model.zero_grad()")
    source = source.replace("optimizer.step()", "for each in optimizers: each.step()")
    assert_trained(manual.run(source.replace(*LOCAL_SGD)), plain_local_sgd(make_optimizers))


def test_a_1d_mesh_takes_local_steps_and_torchs_checkpoint_has_their_mean(manual):
    one_row = fragment("fsdp.md", "replicas=").replace(*LOCAL_SGD)
    source = with_lines(program("fsdp.md"), "fully_shard", "state =", one_row)
    load = """
for parameter in model.parameters():
    parameter.detach().zero_()
dcp.load({"model": model}, checkpoint_id="runs/dcp")
"""
    assert_trained(manual.run(source + fragment("fsdp.md", "dcp.save") + load), plain_local_sgd())


def test_accumulation_under_fsdp_makes_the_update_of_one_batch_and_sends_it_once(manual):
    halves = "micro_batches = [(half, half.mean(dim=1, keepdim=True)) for half in x.chunk(2)]\n"
    step = re.sub(r"(?m)^(?=.)", "    ", halves + fragment("fsdp.md", "micro_batches"))
    run = manual.run(with_lines(program("fsdp.md"), "    loss =", "    optimizer.step", step))
    assert_rounded(run, plain_torch())
    assert run.output.splitlines()[-1] == manual.follow("fsdp.md").runs[0].output.splitlines()[-1]


# -- torch-distributed.md and horovod.md ---------------------------------------------------------


def test_an_unchanged_program_trains_on_the_backend_like_plain_torch(manual):
    page = manual.follow("torch-distributed.md")
    assert "mpitrain" not in program("torch-distributed.md")
    for run in page.runs:
        assert_trained(run, plain_torch())


def test_the_horovod_program_trains_and_clips_like_plain_torch(manual):
    plain, clipped, compressed, _ = manual.follow("horovod.md").runs
    assert_trained(plain, plain_torch())
    assert_trained(clipped, plain_torch(max_norm=0.1))
    assert_rounded(compressed, plain_torch(max_norm=0.1))


# -- from-ddp-and-horovod.md ---------------------------------------------------------------------


def test_both_programs_and_both_ports_train_like_plain_torch(manual):
    page = manual.follow("from-ddp-and-horovod.md")
    model, dataset = runpy.run_path(str(page.folder / "task.py"))["make_task"]()
    order = DistributedSampler(dataset, 1, 0)
    for epoch in range(3):
        order.set_epoch(epoch)
        for indices in torch.tensor(list(order)).split(64):
            take_step(model, sgd(model), dataset[indices][0], max_norm=0.1)
    for run in page.runs[:4]:
        assert_trained(run, flat(model))


def test_a_metric_of_torchmetrics_covers_all_ranks_after_the_port(manual):
    if find_spec("torchmetrics") is None:
        pytest.skip("needs torchmetrics")
    port = (manual.follow("from-ddp-and-horovod.md").folder / "from_ddp.py").read_text()
    metric = """
    import torchmetrics
    total = torchmetrics.SumMetric()
    total.update(rank + 1.0)
    print("total", total.compute().item())
    """
    source = port.replace("if rank == 0:", f"{dedent(metric)}if rank == 0:")
    assert manual.run(source).output.count("total 3.0") == 2


def test_converted_batch_norm_normalizes_like_one_process(manual):
    printed = re.findall(r"-?\d\.\d+", manual.follow("from-ddp-and-horovod.md").runs[4].output)
    expected = torch.nn.BatchNorm1d(1)(torch.arange(4.0).view(4, 1)).flatten()
    assert list(map(float, printed)) == pytest.approx(expected.tolist(), abs=0.005)


def test_the_gan_trains_like_one_process(manual):
    torch.manual_seed(0)
    both = generator, discriminator = torch.nn.Linear(4, 1), torch.nn.Linear(1, 1)
    g_optimizer, d_optimizer = (torch.optim.SGD(each.parameters(), lr=0.1) for each in both)
    ranks = [torch.Generator().manual_seed(rank) for rank in RANKS]
    for _ in range(50):
        real = 2 + torch.cat([torch.randn(32, 1, generator=each) for each in ranks])
        fake = generator(torch.cat([torch.randn(32, 4, generator=each) for each in ranks]))
        d_optimizer.zero_grad()
        (softplus(-discriminator(real)) + softplus(discriminator(fake.detach()))).mean().backward()
        d_optimizer.step()
        g_optimizer.zero_grad()
        softplus(-discriminator(fake)).mean().backward()
        g_optimizer.step()

    source = (manual.follow("from-ddp-and-horovod.md").folder / "gan.py").read_text()
    run = manual.run(f"{source}model = torch.nn.ModuleList([generator, discriminator])")
    assert_trained(run, flat(torch.nn.ModuleList(both)))


def test_the_names_of_the_table_exist():
    page = (DOCS / "from-ddp-and-horovod.md").read_text()
    table = page.partition("## Equivalents")[2].partition("\n## ")[0]
    ours = " ".join(row.split("|")[3] for row in table.splitlines() if row.startswith("| "))
    assert "optimizer.no_sync" in ours
    for name in set(re.findall(r"\bmt\.(\w+)", ours)):
        assert name in mt.__all__, name
    for name in set(re.findall(r"\boptimizer\.(\w+)", ours)):
        assert hasattr(mt.DistributedOptimizer, name), name
    slots = {"rank", "size", "local_rank"}  # of each Communicator, not of the class
    for name in set(re.findall(r"\bcomm\.(\w+)", ours)) - slots:
        assert hasattr(Communicator, name), name


def test_the_three_ways_print_the_same_losses(manual):
    examples = str(ROOT / "jobs" / "examples")
    forget = 'sys.modules.pop("task", None)'  # the page has a module of that name too
    source = f"import sys\nsys.path.insert(0, {examples!r})\n{forget}\nimport three_ways\n{forget}"
    output = manual.run(source).output
    ddp, *others = (
        list(map(float, re.findall(rf"{name}: epoch \d, loss ([\d.]+)", output)))
        for name in ("DDP", "mpitrain", "Horovod")
    )
    assert len(ddp) == 3
    assert others == [pytest.approx(ddp, abs=2e-5)] * 2


# -- compile.md, and Accelerate ------------------------------------------------------------------


def plain_adamw(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=STEPS)
    for pair in batches():
        take_step(model, [optimizer, scheduler], torch.cat(pair))
    return flat(model)


def test_the_step_to_compile_trains_like_plain_torch(manual):
    """Inductor is too slow for CI. test_compiled_steps.py shows that compiling changes nothing."""
    run = manual.run(program("compile.md").replace("@torch.compile\n", ""))
    assert_trained(run, plain_adamw(new_model()))
    ((_, shown),) = blocks("compile.md", "console")[0].commands()
    assert shows(shown, run.output)


def test_the_compiled_blocks_train_like_plain_torch(manual):
    source = program("compile.md", edits=1).replace("compile()", 'compile(backend="eager")')
    assert_trained(manual.run(source), plain_adamw(new_model().append(torch.nn.Tanh())))


@pytest.mark.rare
def test_the_step_trains_like_plain_torch_with_inductor(manual):
    assert_trained(manual.follow("compile.md").runs[0], plain_adamw(new_model()))


@pytest.mark.frameworks
def test_accelerate_compresses_like_ddp(manual):
    source = with_lines(program("ddp.md"), "model =", "state =", fragment("ddp.md", "Accelerator"))
    source = source.replace("dist.init_process_group()\nrank = dist.get_rank()\n", "")
    source = source.replace("torch.manual_seed(rank)", "torch.manual_seed(rank := dist.get_rank())")
    run = manual.run(source.replace("loss.backward()", "accelerator.backward(loss)"))
    assert_rounded(run, plain_torch())
