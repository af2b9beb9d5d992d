"""Programs that read what their batches have made, after the loop: they go on with the next epoch.

A run that was saved after an epoch's last batch has none left for them. Rates and batches are those
of the program undisturbed; what it does once an epoch is left out that time.
"""

import pytest
import torch
from stopped import BATCHES, STEPS, Run, done, steps


def reading_the_last_loss(run):
    for epoch in run.epochs:
        for x in run.loaders[0]:
            loss = x.sum()
            if run.learn(x):
                return run.save()
        run.did.append(loss.item())
        run.finish(epoch)


def averaging(run):
    for epoch in run.epochs:
        total = count = 0
        for x in run.loaders[0]:
            total += x.sum().item()
            count += 1
            if run.learn(x):
                return run.save()
        run.did.append(total / count)
        run.finish(epoch)


def averaging_a_list(run):
    for epoch in run.epochs:
        sums = []
        for x in run.loaders[0]:
            sums.append(x.sum().item())
            if run.learn(x):
                return run.save()
        run.did.append(sum(sums) / len(sums))
        run.finish(epoch)


def averaging_in_a_function(run):
    def train():
        total = 0.0
        for x in run.loaders[0]:
            total += x.sum().item()
            if run.learn(x):
                run.save()
                raise SystemExit
        return total / len(run.loaders[0])

    for epoch in run.epochs:
        assert train()
        run.finish(epoch)


def by_next_before_the_scheduler(run):
    for epoch in run.epochs:
        batches = iter(run.loaders[0])
        for _ in range(len(run.loaders[0])):
            stop = run.learn(next(batches))
        run.save()
        if stop:
            return
        run.finish(epoch)


def stepping_first(run):
    for epoch in run.epochs:
        run.scheduler.step()
        for x in run.loaders[0]:
            if run.learn(x):
                return run.save()
        run.did.append(f"validated after epoch {epoch}")


def stepping_first_but_once(run):
    for epoch in run.epochs:
        if epoch:
            run.scheduler.step()
        for x in run.loaders[0]:
            if run.learn(x):
                return run.save()
        run.did.append(f"validated after epoch {epoch}")


@pytest.mark.few(3)
@pytest.mark.parametrize(
    "program",
    [
        reading_the_last_loss,
        averaging,
        averaging_a_list,
        averaging_in_a_function,
        by_next_before_the_scheduler,
        stepping_first,
        stepping_first_but_once,
    ],
)
def test_they_go_on_with_the_next_epoch_and_its_rate(program):
    whole = done(program)
    assert len(steps(whole)) == STEPS
    for stop in range(BATCHES, STEPS, BATCHES):
        first = done(program, stop=stop)
        assert steps(first) + steps(done(program, first.saved)) == steps(whole), stop


def test_a_list_of_what_was_seen_may_be_empty():
    def program(run):
        for epoch in run.epochs:
            seen = []
            for x in run.loaders[0]:
                seen += x.tolist()
                if run.learn(x):
                    return run.save()
            print(epoch, len(seen))
            run.finish(epoch)

    first = done(program, stop=BATCHES)
    assert first.did + done(program, first.saved).did == done(program).did


# ---- sums that the loop keeps in other places: a resume must not crash or change a rate ----------


class Meter:
    def __init__(self):
        self.reset()

    def reset(self):
        self.total = self.count = 0

    def update(self, value):
        self.total += value
        self.count += 1

    @property
    def mean(self):
        return self.total / self.count

    def __str__(self):
        return f"{self.mean:.1f}"


def in_a_meter(run):
    meter = Meter()
    for epoch in run.epochs:
        for x in run.loaders[0]:
            meter.update(x.sum().item())
            if run.learn(x):
                return run.save()
        str(meter)
        meter.reset()
        run.finish(epoch)


def in_methods(run):
    class Trainer:
        def train_step(self, x):
            self.last = x.sum()
            return run.learn(x)

        @torch.no_grad()
        def end_epoch(self, epoch):
            assert self.last >= 0
            run.finish(epoch)

    trainer = Trainer()
    for epoch in run.epochs:
        for x in run.loaders[0]:
            if trainer.train_step(x):
                return run.save()
        trainer.end_epoch(epoch)


def in_a_dict(run):
    sums = {"total": 0, "count": 0}
    for epoch in run.epochs:
        for x in run.loaders[0]:
            sums["count"] += 1
            if run.learn(x):
                return run.save()
        assert sums["total"] / sums["count"] == 0
        run.finish(epoch)


def in_the_caller(run):
    def train(values):
        for x in run.loaders[0]:
            if run.step % 2:
                values.append(x.sum())
            if run.learn(x):
                run.save()
                raise SystemExit

    history = []
    for epoch in run.epochs:
        train(history)
        assert history[-1] >= 0
        run.finish(epoch)


def over_all_epochs(run):
    seen = 0
    for epoch in run.epochs:
        for x in run.loaders[0]:
            seen += len(x)
            if run.learn(x):
                return run.save()
        assert 100 / seen
        run.finish(epoch)


def logging_the_step_first(run):
    for epoch in run.epochs:
        str(run.step)
        for x in run.loaders[0]:
            if run.learn(x):
                return run.save()
        run.finish(epoch)


def stepping_first_in_the_caller(run):
    def train():
        for x in run.loaders[0]:
            if run.learn(x):
                run.save()
                raise SystemExit

    for epoch in run.epochs:
        if epoch:
            run.scheduler.step()
        train()


def stepping_every_five_steps(run):
    def endless():
        while True:
            yield from run.loaders[0]

    batches = endless()
    while run.step < STEPS:
        if run.learn(next(batches)):
            return run.save()
        if run.step % 5 == 0:
            run.scheduler.step()


def stepping_by_a_flag(run):
    per_step = False
    for _ in run.epochs:
        for x in run.loaders[0]:
            if per_step:
                run.scheduler.step()
            if run.learn(x):
                return run.save()
        assert len(x)
        if not per_step:
            run.scheduler.step()


def stepping_at_stop_iteration(run):
    batches = iter(run.loaders[0])
    while run.step < STEPS:
        try:
            if run.learn(next(batches)):
                return run.save()
        except StopIteration:
            run.scheduler.step()
            batches = iter(run.loaders[0])


@pytest.mark.long
@pytest.mark.parametrize(
    "program",
    [
        in_a_meter,
        in_methods,
        in_a_dict,
        in_the_caller,
        over_all_epochs,
        logging_the_step_first,
        stepping_first_in_the_caller,
        stepping_every_five_steps,
        stepping_at_stop_iteration,
        stepping_by_a_flag,
    ],
)
def test_the_fallback_neither_crashes_nor_changes_a_rate(program):
    test_they_go_on_with_the_next_epoch_and_its_rate(program)


def test_a_rate_that_the_program_sets_after_the_load_stays():
    run = Run(done(averaging, stop=BATCHES).saved, None)
    run.optimizer.param_groups[0]["lr"] = 7.0
    next(iter(run.loaders[0]))
    assert (run.scheduler.last_epoch, run.optimizer.param_groups[0]["lr"]) == (1, 7.0)


@pytest.mark.parametrize(
    "stop, message",
    [(2, "in the middle of epoch 0"), (BATCHES, "such as a validation, is left out")],
)
def test_an_inexact_resume_names_the_explicit_form(caplog, stop, message):
    caplog.set_level("INFO", "mpitrain")
    done(averaging, done(averaging, stop=stop).saved)
    (text,) = caplog.messages
    assert caplog.records[0].levelname == "INFO"
    assert message in text and "sampler.epochs(n)" in text


def with_harmless_reads_below_the_loop(run):
    history, train_meter, config = {"loss": [], "epoch": []}, Meter(), {"scale": 2}
    for epoch in run.epochs:
        run.optimizer.param_groups[0]["lr"] = 1 / (1 + epoch)
        for x in run.loaders[0]:
            loss = x.sum().item()
            history["loss"].append(loss * config["scale"])
            train_meter.update(loss)
            if run.learn(x):
                return run.save()
        valid_meter = Meter()
        for loss in (1, 2):
            valid_meter.update(loss)
        history["epoch"].append((valid_meter.mean, run.step // BATCHES, config["scale"]))
        str(history)
        run.finish(epoch)


def test_reads_that_cannot_fail_do_not_cost_the_validation():
    program = with_harmless_reads_below_the_loop
    first = done(program, stop=BATCHES)
    assert first.did + done(program, first.saved).did == done(program).did
