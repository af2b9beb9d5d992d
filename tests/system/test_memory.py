"""Memory: what each schedule takes on 4 ranks, beside plain torch that keeps its gradients."""

import re

import pytest
from launched import Launch

RANKS = 4
peaks = {}  # by mode


def peak(mode, environ, folder):
    """Return (MiB of PSS over all ranks at their peaks, MiB of the whole optimizer state)."""
    if mode not in peaks:
        peaks[mode] = measured(mode, environ, folder)
    return peaks[mode]


def measured(mode, environ, folder):
    """Run 4 ranks; return what they took."""
    folder = folder / f"{mode}-{len(list(folder.iterdir()))}"
    folder.mkdir()
    with Launch(RANKS, "memory.py", (mode,), (), environ, folder) as launched:
        ended = launched.finish()
    assert ended.code == 0, ended
    found = [re.search(r"peak (\d+) state (\d+)", line) for line in ended.output]
    return next(tuple(map(int, match.groups())) for match in found if match)


@pytest.mark.long
@pytest.mark.parametrize(
    "schedule",
    [
        "dear",
        *(
            pytest.param(name, marks=pytest.mark.rare)
            for name in ("at_end", "wait_free", "priority")
        ),
    ],
)
def test_no_schedule_keeps_a_second_copy_of_the_gradients(schedule, environ, tmp_path):
    plain, state = peak("plain", environ, tmp_path)
    copy = state / 2  # AdamW has two moments
    assert peak(schedule, environ, tmp_path)[0] < plain + 0.75 * copy  # runs vary by 0.2 of it


@pytest.mark.rare
def test_dear_takes_less_than_plain_torch_by_a_quarter_of_the_state(environ, tmp_path):
    plain, state = peak("plain", environ, tmp_path)
    mine, _ = peak("dear", environ, tmp_path)
    assert mine <= plain - state / 4
