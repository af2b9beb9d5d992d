"""`mpitrain bench memory` refuses bad options before it starts ranks."""

import pytest

from mpitrain.cli.bench.main import main
from mpitrain.errors import UsageError


@pytest.mark.parametrize(
    "options, message",
    [
        (["--methods", "dilocco"], "diloco"),
        (["--methods", "ddp+dilocco"], "'dilocco'.*diloco"),
        (["--model", "lama"], "llama"),
        (["--steps", "0"], "--steps=0: give at least 1"),
        (["--directory", "missing"], "'missing': give a folder"),
    ],
)
def test_bad_options_are_refused(options, message):
    with pytest.raises(UsageError, match=message):
        main(["memory", *options])
