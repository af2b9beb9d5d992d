"""The text of train_text: what is held out, and the bigram model beside it."""

import math
import sys
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from mpitrain.errors import UsageError

sys.path.insert(0, str(Path(__file__).parents[3] / "jobs"))

from text import bigram_bits, evaluated, language_reference, split  # noqa: E402

CONTEXT = 16


def numbered(count):
    """Return bytes in which every aligned pair is another one: a byte's place can be read off."""
    return np.arange(count // 2, dtype=">u2").tobytes()


def test_no_training_window_reaches_into_the_held_out_tenth():
    text = numbered(2000)
    train, held_out = split(text, CONTEXT, needed=4)
    assert bytes(train.text) + bytes(held_out.text) == text
    assert len(held_out.text) == 200
    _, told = train[len(train) - 1]
    assert bytes(told.tolist()) == text[1800 - CONTEXT : 1800]
    assert len(train[len(train)][0]) < CONTEXT  # the next one would be cut short


def test_a_window_is_told_the_byte_after_each_byte_it_reads():
    train, _ = split(numbered(2000), CONTEXT, needed=4)
    for index in (0, 1, 777):
        read, told = train[index]
        assert bytes(read.tolist()) == numbered(2000)[index : index + CONTEXT]
        assert bytes(told.tolist()) == numbered(2000)[index + 1 : index + CONTEXT + 1]


def test_every_held_out_byte_is_predicted_at_most_once_and_few_are_not():
    text = numbered(2000)
    _, held_out = split(text, CONTEXT, needed=4)
    told = b"".join(bytes(held_out[i][1].tolist()) for i in range(len(held_out)))
    assert told == text[1801 : 1801 + len(told)]
    assert 200 - 1 - len(told) < CONTEXT


def test_a_long_held_out_part_is_evaluated_in_evenly_spaced_windows():
    _, held_out = split(bytes(1_000_000), CONTEXT, needed=4)
    chosen = evaluated(held_out)
    assert len(chosen) == 512 and chosen[0] == 0 and chosen == sorted(set(chosen))
    assert {b - a for a, b in zip(chosen, chosen[1:], strict=False)} <= {12, 13}
    assert len(held_out) - chosen[-1] <= 13


@pytest.mark.parametrize("needed", [1, 8, 1000])
def test_the_length_that_a_refusal_asks_for_is_the_shortest_that_is_enough(needed):
    with pytest.raises(UsageError, match="the text has 50 bytes") as refusal:
        split(bytes(50), CONTEXT, needed)
    asked = int(str(refusal.value).split("at least ")[1].split(":")[0])
    train, held_out = split(bytes(asked), CONTEXT, needed)
    assert len(train) >= needed and len(held_out) >= 1
    with pytest.raises(UsageError):
        split(bytes(asked - 1), CONTEXT, needed)


def test_the_bigram_model_agrees_with_counting_by_hand():
    text = (b"the cat sat on the mat. " * 100)[:2000]
    train, held_out = split(text, CONTEXT, needed=4)
    pairs, firsts = Counter(zip(text[:1799], text[1:1800], strict=True)), Counter(text[:1799])
    told = [(text[1800 + i], text[1801 + i]) for i in range(len(held_out) * CONTEXT)]
    bits = [-math.log2((pairs[pair] + 0.1) / (firsts[pair[0]] + 25.6)) for pair in told]
    assert bigram_bits(train, held_out) == pytest.approx(sum(bits) / len(bits), rel=1e-12)


def test_the_bigram_model_of_noise_has_at_least_eight_bits():
    noise = np.random.default_rng(0).integers(0, 256, 50_000, np.uint8).tobytes()
    assert bigram_bits(*split(noise, CONTEXT, needed=4)) > 8


def test_the_reference_holds_no_paragraph_twice():
    paragraphs = language_reference().split(b"\n\n")
    assert len(paragraphs) == len(set(paragraphs)) > 1000
    assert len(language_reference()) > 300_000
