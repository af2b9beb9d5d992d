"""`mt.allow` lifts the refusal of one case."""

import re
from pathlib import Path

import pytest

import mpitrain as mt
from mpitrain.utils import refusals


def test_a_refusal_names_the_call_that_lifts_it_and_no_other():
    with pytest.raises(mt.errors.UsageError, match=r"harm\. .*mpitrain.allow\('same_batches'\)"):
        refusals.refuse("same_batches", "harm")
    mt.allow("same_batches")
    refusals.refuse("same_batches", "harm")
    with pytest.raises(mt.errors.Disagreement):
        refusals.refuse("different_data", "harm", mt.errors.Disagreement)


def test_an_unknown_case_names_the_nearest_and_allows_nothing():
    with pytest.raises(mt.errors.UsageError, match="did you mean 'same_batches'"):
        mt.allow("different_data", "same_batch")
    assert not refusals.is_allowed("different_data")


def test_the_guide_lists_every_case_and_its_example_allows_one():
    guide = (Path(__file__).parents[3] / "docs/guide.md").read_text()
    section = guide.partition("## Checks")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"^\| `(\w+)` ", section, re.MULTILINE)) == sorted(refusals.CASES)
    exec(section.partition("```python")[2].partition("```")[0], {})
    assert refusals.is_allowed("same_batches")
