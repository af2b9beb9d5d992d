"""How long methods train until they are as good as the first, in numbers."""

import pytest

from mpitrain.cli.compare import time_to_loss
from mpitrain.cli.compare.pool import RunCache
from mpitrain.cli.compare.train import TrainingResult
from mpitrain.errors import UsageError


def runs(quality):
    return [TrainingResult([], [], quality + noise, 0.0) for noise in (-0.1, 0.1)]


def test_a_method_trains_longer_until_it_is_as_good():
    tried = []

    def train(steps):
        tried.append(steps)
        return runs(3.0 - steps / 300)

    found = {
        "dense": time_to_loss.train_until(2.0, 200, runs(2.0), train),
        "other": time_to_loss.train_until(2.0, 200, runs(2.3), train),
        "never": time_to_loss.train_until(1.0, 200, runs(2.3), train),
    }
    assert [one.steps for one in found.values()] == [200, 300, None]
    assert tried == [250, 300, 250, 300, 350, 400]
    links = time_to_loss.parse_seconds(["slow=1.0,0.1,0.1", "fast=0.2,0.1,0.1"], 3)
    text = time_to_loss.table(found, links)
    assert text.splitlines()[3].split() == [
        "other",
        "300",
        "30.0",
        "s",
        "6.7x",
        "30.0",
        "s",
        "1.3x",
    ]


@pytest.mark.parametrize("text", ["slow=1,2", "slow=1,2,x", "1,2", "slow=1,2,0"])
def test_times_that_do_not_fit_the_methods_are_refused(text):
    with pytest.raises(UsageError, match="--seconds"):
        time_to_loss.parse_seconds([text], 3)


def test_a_run_that_was_kept_is_not_made_again(tmp_path):
    run, asked = TrainingResult([1.5, 1.25], [0.0, 8.0], 2.5, 16.0), {"method": "int8", "seed": 1}
    RunCache(str(tmp_path / "runs")).add(asked, run)
    with (tmp_path / "runs").open("a") as file:
        file.write('[{"method": "int8"}, [[0.1, 0.')  # where the disk was full
    RunCache(str(tmp_path / "runs")).add({"method": "int4"}, run)
    again = RunCache(str(tmp_path / "runs"))
    assert again.get(asked) == run
    assert again.get({**asked, "seed": 2}) is None
    (tmp_path / "other").write_text("steps: 3")
    with pytest.raises(UsageError, match="give another name"):
        RunCache(str(tmp_path / "other"))


def test_a_file_that_cannot_be_written_is_refused_before_anything_is_trained(tmp_path):
    for path in (tmp_path, tmp_path / "nowhere" / "runs"):
        with pytest.raises(UsageError, match="--runs .* give a"):
            RunCache(str(path))
