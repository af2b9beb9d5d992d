"""compressor="auto", and what a report says of the bytes of a method."""

import json
import threading

import pytest
import torch

import mpitrain as mt
from mpitrain.cli.reports import report
from mpitrain.comm import threaded
from mpitrain.compressors.stats import Traffic
from mpitrain.errors import UsageError
from mpitrain.optim.method import compression_tuner
from mpitrain.optim.method.compression_tuner import (
    TRIAL_STEPS,
    TRIALS,
    WARMUP_STEPS,
    CompressionTuner,
)
from mpitrain.runtime.progress import record


def test_a_report_says_what_a_method_has_sent(tmp_path, capsys):
    run = str(tmp_path)
    for step in (1, 2):
        record(
            run,
            step,
            loss=2.0,
            traffic=Traffic(2_000_000 * step, 8_000_000 * step, 0.5, float("inf"), 0.0),
        )
    rows = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert rows[1]["traffic"]["sent"] == 4_000_000 and rows[1]["traffic"]["residual"] is None
    report.main([run])
    said = capsys.readouterr().out
    assert "sent 4.0 MB, 25.0 % of dense gradients" in said


@pytest.mark.parametrize(
    "plain, packed, pays", [(0.2, 0.1, True), (0.1, 0.2, False), (0.1, 0.0999, False)]
)
def test_auto_stays_with_what_makes_steps_shorter(monkeypatch, plain, packed, pays):
    clock, used = [0.0], [False]
    monkeypatch.setattr(compression_tuner.time, "perf_counter", lambda: clock[0])
    tried = CompressionTuner(lambda use: used.append(use), lambda taken: None)
    for step in range(400):
        slow = 5.0 if step % 50 == 7 else 0.0  # a save now and then
        clock[0] += (packed if used[-1] else plain) + slow
        tried.step()
        if step < WARMUP_STEPS - 1:
            assert used == [False]
    assert used[-1] == pays and len(used) == TRIALS + 3
    assert used[1 : TRIALS + 1] == [False, True] * (TRIALS // 2)


@pytest.mark.long
@pytest.mark.parametrize("pays", [True, False])
def test_ranks_choose_alike_and_keep_one_model(monkeypatch, pays):
    clocks = threading.local()

    def told():  # a rank's own time: packed steps are shorter or longer, by another factor on each
        clocks.now = getattr(clocks, "now", 0.0) + clocks.step()
        return clocks.now

    monkeypatch.setattr(compression_tuner.time, "perf_counter", told)
    monkeypatch.setattr(compression_tuner, "WARMUP_STEPS", 4)
    monkeypatch.setattr(threaded.UntimedControl, "timed", True)

    def program(comm):
        torch.manual_seed(0)
        net = torch.nn.Linear(64, 64, bias=False)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.1),
            net,
            comm,
            schedule="wait_free",
            compressor="auto",
        )
        code = next(iter(opt.coordinator.method.communication.codecs.values()))
        clocks.step = lambda: 1 + comm.rank if code.is_active != pays else 0.5
        sent = []
        for step in range(4 + TRIAL_STEPS * TRIALS + 6):
            opt.zero_grad()
            net(
                torch.randn(4, 64, generator=torch.Generator().manual_seed(9 * step + comm.rank))
            ).square().mean().backward()
            opt.step()
            sent.append(opt.traffic.sent)
        return code.is_active, sent[-1] - sent[-2], net.weight.detach().clone()

    found = threaded.run(3, program)
    dense = 2 * 2 / 3 * 4 * 64 * 64
    for chosen, sent, weight in found:
        assert chosen == pays
        assert sent == pytest.approx(dense / 2 if pays else dense, rel=0.02)
        assert torch.equal(weight, found[0][2])


@pytest.mark.parametrize(
    "options, said",
    [
        ({"compressor": {"*": "auto"}}, "'bf16' for these"),
        ({"compressor": "auto", "synchronizer": "local_sgd"}, "'auto'"),
        ({"compressor": "auto", "schedule": "dear"}, "wait_free"),
    ],
)
def test_auto_is_for_all_gradients_in_each_step(options, said):
    net = torch.nn.Linear(2, 2)
    with pytest.raises(UsageError, match=said):
        threaded.run(
            1,
            lambda comm: mt.DistributedOptimizer(
                torch.optim.SGD(net.parameters(), lr=0.1), net, comm, **options
            ),
        )
