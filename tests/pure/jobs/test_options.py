"""The options of train_text: a wrong one is refused with what to give instead."""

import sys
from pathlib import Path

import pytest

from mpitrain.errors import UsageError

sys.path.insert(0, str(Path(__file__).parents[3] / "jobs"))

from options import options  # noqa: E402


@pytest.mark.parametrize(
    "word, said",
    [
        ("--steps=0", "'0': give an integer of at least 1"),
        ("--lr=inf", "'inf': give a number above"),
        ("--beta1=1", "'1': give a number from 0 to below 1"),
        ("--bucket-bytes=all", "'all': give a number of bytes, or auto"),
        ("--bach=4", "unknown option '--bach'; did you mean '--batch'"),
        ("--samples=9", "give --shared-run DIR"),
        ("--shared-run=a --steps 600", "--steps does not apply to a --shared-run: --samples is"),
    ],
)
def test_a_wrong_option_is_refused_with_what_to_give(word, said):
    with pytest.raises(UsageError, match=said) as refusal:
        options(word.split())
    assert "\n" not in str(refusal.value)
