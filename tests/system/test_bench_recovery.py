"""`mpitrain bench recovery` with real launchers; DDP over gloo is the oracle for the losses."""

import json
import math

import pytest
from launched import mpitrain


@pytest.mark.long
@pytest.mark.rare
def test_all_contenders_resume_alike_and_leave_nothing(environ, tmp_path):
    storage, results = tmp_path / "storage", tmp_path / "results.json"
    storage.mkdir()
    sizes = "-n 3 --kills 1 --every 2 --width 16 --pairs 2 --block 1"
    paths = "--dir", storage, "--json", results
    ended = mpitrain("bench", "recovery", *sizes.split(), *paths, environ=environ, code=0)
    report = json.loads(results.read_text())
    losses = report["losses"]
    assert losses["torchrun"][0] < math.log(256) - 1e-3  # which is the loss of the new model
    for name in ("mpitrain", "standby"):
        assert losses[name] == pytest.approx(losses["torchrun"], rel=1e-5)
        assert f"\n{name} " in ended.stdout
    assert [len(samples) for samples in report["snapshots"].values()] == [2, 2, 2]
    assert "a snapshot every 2 steps costs" in ended.stdout
    assert not list(storage.iterdir())
