"""`mpitrain bench codes`, on few bytes: every compressor can be measured."""

import pytest

pytest.importorskip("torch")

from mpitrain.cli.bench import compressors  # noqa: E402
from mpitrain.cli.bench.main import main  # noqa: E402
from mpitrain.compressors import TABLE  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402


def test_every_compressor_has_a_row(capsys, monkeypatch):
    monkeypatch.setattr(compressors, "ROUNDS", 1)
    monkeypatch.setattr(compressors.torch, "set_num_threads", lambda number: None)
    assert main(["codes", "--sizes", "64K"]) == 0
    rows = {line.split()[0]: line.split()[2:] for line in capsys.readouterr().out.splitlines()[1:]}
    assert set(rows) == {"copy", *TABLE}
    assert len(rows["int8"]) == 4 and len(rows["power_sgd"]) == 1
    assert all(float(speed) > 0 for row in rows.values() for speed in row)


@pytest.mark.parametrize(
    "methods, said", [("int9", "did you mean 'int8'"), ("local_sgd", "has no compressor")]
)
def test_what_is_no_compressor_is_refused(methods, said):
    with pytest.raises(UsageError, match=said):
        main(["codes", "--methods", methods])
