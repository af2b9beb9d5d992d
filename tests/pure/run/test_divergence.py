"""A `Run` in one process ends at a divergence, or goes back and skips the batches of that step."""

import pytest
import torch
from run_programs import (
    BATCH,
    EPOCH,
    Program,
    global_batches,
    make_data,
    make_model,
    nan_at,
    plain_torch,
    rows,
    saved_steps,
    skip_at,
    weights_of,
)

import mpitrain as mt
from mpitrain.errors import Diverged
from mpitrain.run.saves import Saves


def test_a_divergence_ends_the_run_and_names_step_batch_and_samples(tmp_path):
    samples = global_batches(2)[1][2]
    with pytest.raises(Diverged) as error:
        Program(tmp_path, save_every=3).train(3, spoil=nan_at((1, 2)))
    assert str(error.value).startswith(
        "step 8 has left NaN or infinity in the weights: rank 0 logged loss=nan, in batch 2 of "
        f"epoch 1, with the samples {str(samples[:8])[1:-1]} and 4 more; the checkpoint of step 6"
    )
    (row,) = rows(tmp_path, "diverged")
    assert (row["bad_step"], row["batches"], row["samples"]) == (8, [[1, 2]], samples)
    assert saved_steps(tmp_path) == [3, 6] and rows(tmp_path, "step")[-1]["step"] == 6


def hidden_nan(loss):
    return loss + (loss * 0).sqrt()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("spoil", [hidden_nan, lambda loss: loss * torch.inf])
@pytest.mark.parametrize("bad", [1, 40, 43])
def test_short_steps_find_the_step_within_nine_and_need_no_log(tmp_path, bad, spoil, dtype):
    model = make_model().to(dtype)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    run = mt.Run(tmp_path, model=model, optimizer=optimizer, steps=1000, log_every=1000)
    with pytest.raises(Diverged, match=f"^step {bad} has left"):
        for x, *_ in run.batches(make_data(600), 2):
            loss = model(x.to(dtype)).square().mean()
            optimizer.zero_grad()
            (spoil(loss) if run.step + 1 == bad else loss).backward()
            optimizer.step()
            for param in model.parameters():  # new memory, as after a clamp
                param.data = param.data.clone()
    assert run.step <= bad + 9


@pytest.mark.parametrize(
    "places, epochs",
    [([(1, 2)], [0, 1, 2]), ([(0, 0)], [0, 0, 1, 2]), ([(0, 4), (2, 0)], [0, 1, 2, 1, 2])],
)
def test_retries_give_the_weights_of_a_run_that_skipped_those_batches(tmp_path, places, epochs):
    program = Program(tmp_path, retries=2)
    assert torch.equal(program.train(3, spoil=nan_at(*places)), plain_torch(3, skipped=places))
    assert program.run.step == 3 * EPOCH - len(places) and program.epochs == epochs
    assert [tuple(*row["batches"]) for row in rows(tmp_path, "rollback")] == places
    assert all(row["loss"] is not None for row in rows(tmp_path, "step"))


def test_a_rollback_to_an_earlier_epoch_voids_the_tail_and_restores_dropout(tmp_path, monkeypatch):
    monkeypatch.setattr(Saves, "changes_training", True)  # so no epoch begins with a save
    results = {}
    for name, spoil in ("skips", skip_at((2, 1))), ("retries", nan_at((2, 1))):
        program, kept = Program(tmp_path / name, dropout=0.3, retries=1), []

        def tail(epoch, run=program.run, kept=kept):
            run.log(epoch=epoch)
            kept.append(run.keep_best(-run.step - epoch))

        results[name] = program.train(3, spoil=spoil, tail=tail)
    assert torch.equal(*results.values())
    assert kept == [True, True, False, True, True, True]
    assert [row["epoch"] for row in rows(tmp_path / name, "validation")] == [0, 1, 0, 1, 2]


def test_all_batches_of_an_accumulated_step_are_skipped(tmp_path):
    weights = Program(tmp_path, retries=1).train(2, accumulate=2, spoil=nan_at((1, 2)))
    assert torch.equal(weights, plain_torch(2, skipped=[(1, 2), (1, 3)], accumulate=2))


def test_a_restart_remembers_the_skipped_batches_and_the_retries(tmp_path):
    spoil = nan_at((0, 3), (1, 3))
    with pytest.raises(Diverged, match="1 of 1 retries are used.* retries=2"):
        Program(tmp_path, retries=1).train(2, spoil=spoil)
    with pytest.raises(Diverged, match="batch 3 of epoch 1"):
        Program(tmp_path, retries=1).train(2, spoil=spoil)
    with pytest.raises(ZeroDivisionError):  # a crash just after the rollback
        program = Program(tmp_path, retries=2)
        program.train(2, spoil=spoil, after=lambda *_: 1 / (len(rows(tmp_path, "rollback")) - 2))
    assert torch.equal(Program(tmp_path).train(2, spoil=spoil), plain_torch(2, [(0, 3), (1, 3)]))


@pytest.mark.parametrize("how", ["program", "scaler", "fused scaler"])
def test_a_skipped_step_is_no_divergence(tmp_path, how):
    model = make_model().float()
    model.mask = torch.nn.Parameter(torch.full((2,), -torch.inf))
    optimizer = torch.optim.Adam(model.parameters(), fused=how == "fused scaler")
    scaler = torch.amp.GradScaler("cpu", enabled=how != "program")
    run = mt.Run(tmp_path, model=model, optimizer=optimizer, scaler=scaler, log_every=1)
    for _ in run.epochs(2):
        for x, *_ in run.batches(make_data(), BATCH):
            loss = model(x.float()).square().mean() * (torch.nan if run.index == 2 else 1)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            if how != "program" or loss.isfinite():
                scaler.step(optimizer)
                scaler.update()
            run.log(loss=loss)
    assert weights_of(model)[2:].isfinite().all() and rows(tmp_path, "finished")
    assert run.step == (10 if how == "fused scaler" else 8)


def test_a_stream_goes_back_too(tmp_path):
    from torchdata.stateful_dataloader import StatefulDataLoader

    model, seen = make_model(), {}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = mt.Run(tmp_path, model=model, optimizer=optimizer, steps=8, retries=1, save_every=2)
    for x, _, numbers in run.batches(StatefulDataLoader(make_data(), BATCH)):
        is_bad = run.step == 3 and numbers[0] == 36
        (model(x).square().mean() * (torch.nan if is_bad else 1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        seen[run.step] = int(numbers[0]) // BATCH
    assert list(seen.values()) == [0, 1, 2, 4, 0, 1, 2, 3] and weights_of(model).isfinite().all()
