"""The README, the guide, collectives.md and validation.py compute what plain torch does."""

import re
from types import SimpleNamespace

import pytest
import torch
from launched import PROGRAMS
from pages import ROOT, blocks
from support.readme import program
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

import mpitrain as mt
from mpitrain import cli

pytestmark = pytest.mark.long
ALONE = SimpleNamespace(rank=0, size=1, device="cpu")
VALIDATION = (ROOT / "jobs" / "examples" / "validation.py").read_text()


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))


def loss_on(model, x):
    return mse_loss(model(x), x.mean(dim=1, keepdim=True))


def assert_weights(run, model, tolerance=1e-6):
    assert torch.equal(*run.weights)
    expected = parameters_to_vector(model.parameters())
    torch.testing.assert_close(run.weights[0], expected, rtol=0, atol=tolerance)


def train_alone(rates):
    """Return the guide's model and its held-out loss, after an epoch at each of these rates."""
    torch.manual_seed(0)
    inputs, model, held_out = torch.randn(1280, 64), make_model(), torch.randn(501, 64)
    order = mt.Sampler(len(inputs), 64, comm=ALONE)
    for rate in rates:
        optimizer = torch.optim.SGD(model.parameters(), rate)
        for batch in order:
            optimizer.zero_grad()
            loss_on(model, inputs[batch]).backward()
            optimizer.step()
    return model, loss_on(model, held_out).item()


def runs_of(manual, name):
    return [run for run in manual.follow("guide.md").runs if run.command.endswith(name)]


def test_the_guide_trains_validates_resumes_and_extends_as_one_process_would(manual):
    first, validated, again, extended, _ = runs_of(manual, "train.py")
    model, loss = train_alone([0.02] * 3)
    for run in first, validated, again:
        assert_weights(run, model)
    assert f"held-out loss {loss:.4f}\n[0] finished" in validated.output
    assert_weights(extended, train_alone([0.02] * 3 + [0.01])[0])


def test_int8_in_the_guide_reaches_the_loss_of_plain_torch(manual):
    printed = re.findall(r"held-out loss (.*)", runs_of(manual, "train.py")[-1].output)
    assert float(printed[-1]) == pytest.approx(train_alone([0.01] * 4)[1], abs=1e-4)


def train_on_whole_batches(max_norm):
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    for _ in range(20):
        x = torch.cat([torch.randn(8, 64, generator=rank) for rank in generators for _ in range(4)])
        optimizer.zero_grad()
        loss_on(model, x).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), max_norm)
        optimizer.step()
    return model


def test_the_accumulation_recipes_make_the_updates_of_the_whole_batch(manual):
    plain, clipped, mixed = runs_of(manual, "accumulate.py")
    assert_weights(plain, train_on_whole_batches(float("inf")))
    assert_weights(clipped, train_on_whole_batches(0.25))
    # 20 updates of norm 0.02 * 0.25, each with the rounding of float16
    assert_weights(mixed, train_on_whole_batches(0.25), 20 * 0.02 * 0.25 * 2**-11)


def test_the_guide_gives_each_rank_its_own_random_numbers(manual):
    source = blocks("guide.md", "python")[0].text.partition("for epoch")[0]
    output = manual.run(f"{source}for _ in run.epochs(1):\n    print(torch.rand(4))").output
    first, second = re.findall(r"tensor(.*)", output)
    assert first != second


@pytest.mark.parametrize("argument", ["", 'compressor="int8"', "synchronizer=mt.LocalSGD(every=2)"])
def test_all_ranks_skip_the_step_with_a_nan(manual, argument):
    source, agreement = (x.text for x in blocks("guide.md", "python") if "isfinite" in x.text)
    source = source.replace("0.25), model", f"0.25), model, {argument}")
    if "LocalSGD" in argument:
        source = re.sub("if optimizer.clip.*", agreement.splitlines()[0], source)
    # Each of the two steps halves the distance to 1.
    assert [float(weight) for weight in manual.run(source).weights] == pytest.approx([0.75] * 2)


def test_the_job_of_the_guide_is_submitted_as_the_page_prints_it():
    commands = "".join(block.text for block in blocks("guide.md"))
    assert re.findall("mpitrain submit .*--site ([\\w-]+)", commands) == ["generic-gpu"] * 3


def test_the_collectives_give_the_sums_of_their_inputs(manual):
    first, named = manual.follow("collectives.md").runs[:2]
    assert first.output.count(f"all_reduce {[1.0 + 2, 2.0 + 4]}") == 2
    assert named.output.count(str([2.0 * value + 1 for value in range(4)])) == 4


def side_of_diff(sign):
    """Return the README's loop before ("-") or after ("+") its diff, with loop.py's model."""
    definitions = program(640).partition("comm = mt.init()")[0]
    (diff,) = blocks("../README.md", "diff")
    kept = [line[1:] for line in diff.text.splitlines() if line.startswith((" ", sign))]
    return definitions + "\n".join(kept)


def test_the_port_of_the_readme_trains_as_the_loop_before_it(manual):
    before, names = side_of_diff("-"), {"ALONE": ALONE, "DataLoader": torch.utils.data.DataLoader}
    same_order = "batch_sampler=mt.Sampler(len(dataset), 64, comm=ALONE)"
    exec(before.replace("batch_size=64, shuffle=True", same_order), names)
    assert_weights(manual.run(side_of_diff("+")), names["model"], 1e-5)


def test_the_first_example_resumes_on_one_rank(manual, tmp_path, capsys):
    source = program(640)
    first = manual.run(source, tmp_path)
    assert torch.equal(*first.weights)
    assert first.output.count("starting a new run") == 1
    strict = PROGRAMS / "strict.py"
    again = manual.execute(f"mpitrain launch -n 1 {strict} program.py", tmp_path)
    assert "resuming from step 100" in again.output and "finished at step 100" in again.output
    assert cli.main(["report", str(tmp_path / "runs/mine")]) == 0
    assert "step 100, loss " in capsys.readouterr().out


def validated_in_one_process(epochs):
    """Return the errors that the example has in plain torch, on the same samples."""
    names = {}
    start = VALIDATION.partition("optimizer = ")[0].replace("mt.init()", "ALONE")
    exec(start, {"ALONE": ALONE}, names)
    model, train, valid = names["model"], names["train"], names["valid"]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
    order = mt.Sampler(len(train), 64, comm=ALONE)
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


def test_validation_on_two_ranks_is_that_of_one_process(manual, capsys):
    folder = manual.new_folder()
    output = manual.run(VALIDATION, folder).output
    found = list(map(float, re.findall(r", validation (.*)", output)))
    assert found == pytest.approx(validated_in_one_process(5), abs=2e-4)
    assert found[-1] < found[0] / 10
    assert list((folder / "runs/validation/best").glob("step-*.h5"))
    assert cli.main(["report", str(folder / "runs/validation")]) == 0
    assert "validation at step 60: error " in capsys.readouterr().out
