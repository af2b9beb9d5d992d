"""The options, data and report of `mpitrain bench finetune`, without ranks or a model."""

import re
from argparse import Namespace

import pytest
import torch

from mpitrain.cli.bench import finetune
from mpitrain.cli.bench.finetune_loop import LoopResult, split_tokens, transmitted_bytes
from mpitrain.errors import UsageError


@pytest.mark.parametrize(
    "option, message",
    [
        ("--contenders=int8", "write gloo:METHOD"),
        ("--contenders=", "write gloo:METHOD"),
        ("--contenders=hook:int9", "did you mean"),
        ("--contenders=gloo:int8", "the method of gloo"),
        ("--contenders=gloo:power_sgd(warmup=9)", "give only a rank"),
        ("--contenders=gloo:local_sgd(grow=2)", "give only every and start"),
        ("--eval-every=0", "--eval-every=0: give at least 1"),
        ("--beta=1", "--beta=1.0: give less than 1"),
        ("--lr=nan", "--lr=nan"),
        ("--data=missing.txt", "no such file"),
        ("--json=missing/results.json", "a folder that exists"),
        ("--trainer --pad=1", "--pad has no effect"),
        ("--trainer --eval-every=5", "give a divisor of --steps=24"),
        ("--trainer --contenders=optimizer:int8", "write hook:METHOD"),
    ],
)
def test_a_wrong_option_is_named(option, message):
    with pytest.raises(UsageError, match=re.escape(message)):
        finetune.check(["finetune", *option.split()])


def test_no_token_is_used_twice_and_the_seed_changes_only_the_training_order():
    options = {"steps": 3, "batch": 2, "context": 4, "held_out": 5}
    (batches, held_out), (others, same) = (
        split_tokens(torch.arange(4 * 23 + 3), Namespace(**options, seed=seed), 3)
        for seed in (0, 1)
    )
    assert (batches.shape, held_out.shape) == ((3, 3, 2, 4), (5, 4))
    assert sorted([*batches.flatten().tolist(), *held_out.flatten().tolist()]) == [*range(4 * 23)]
    assert torch.equal(held_out, same) and not torch.equal(batches, others)
    with pytest.raises(UsageError, match="the text has 22 sequences"):
        split_tokens(torch.arange(4 * 23 - 1), Namespace(**options, seed=0), 3)


def test_the_counters_of_all_interfaces_but_loopback_are_added(tmp_path):
    counters = tmp_path / "dev"
    assert transmitted_bytes(counters) is None
    rows = [("lo", 1), ("eth0", 20), ("eth1", 300)]
    lines = [f"  {name}:{'7 ' * 8}{sent}{' 7' * 7}" for name, sent in rows]
    counters.write_text("\n".join(["Inter-|", " face |", *lines]))
    assert transmitted_bytes(counters) == 320


def test_a_row_says_when_the_target_was_not_reached():
    evaluations = [{"step": 3, "seconds": 6.0, "loss": 3.5}]
    row = finetune.format_row(
        LoopResult("gloo:fp16", False, evaluations, [3, 1, 2], None, 2_500_000)
    )
    assert " ".join(row.split()) == "not reached 3 6.0 3.5000 2.00 1.50 2.50 - 2.5 gloo:fp16"
