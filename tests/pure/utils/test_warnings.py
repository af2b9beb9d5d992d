"""Warnings have categories of our own, and the logger "mpitrain" carries the other messages."""

import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import torch

import mpitrain as mt
from mpitrain import errors
from mpitrain.runtime import mpi_lifecycle
from mpitrain.utils import log
from mpitrain.utils.user_code import warn

PACKAGE = Path(log.__file__).parents[1]
LOG = log.get_logger("mpitrain.checkpoint")


def test_no_module_warns_or_logs_past_the_switch():
    direct = re.compile(r"warnings\.warn\(|getLogger\(|import .*rank_zero_warn")
    builtin = re.compile(r", (User|Deprecation|Runtime|Future)Warning\b")
    found = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        for line in path.read_text().splitlines()
        if (direct.search(line) and "from .framework" not in line) or builtin.search(line)
    }
    # The backend's registration must not depend on the rest, which may be what has failed.
    assert found == {"errors.py", "utils/log.py", "utils/user_code.py", "backend/__init__.py"}


@pytest.mark.parametrize(
    "category, released",
    [
        (errors.MPITrainUserWarning, UserWarning),
        (errors.ResultWarning, UserWarning),
        (errors.MPITrainDeprecationWarning, DeprecationWarning),
        (errors.MPITrainRuntimeWarning, RuntimeWarning),
    ],
)
def test_a_warning_meets_our_filter_and_only_its_released_one(category, released):
    for kind in errors.MPITrainWarning, UserWarning, DeprecationWarning, RuntimeWarning:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("ignore")
            warnings.simplefilter("always", kind)
            warn("text", category)
        assert [x.filename for x in caught] == [__file__] * (
            kind in (released, errors.MPITrainWarning)
        )


def test_one_filter_makes_only_doubtful_results_fatal(caplog):
    with warnings.catch_warnings(record=True):
        warnings.simplefilter("error", errors.ResultWarning)
        warn("slow")
        LOG.warning("slow too")
        with pytest.raises(errors.ResultWarning, match="warned"):
            warn("warned", errors.ResultWarning)
    assert caplog.messages == ["slow too"]


@pytest.mark.parametrize("action", ["error", "ignore"])
def test_a_filter_for_all_warnings_leaves_the_log_as_it_was(action, caplog):
    with warnings.catch_warnings():
        warnings.simplefilter(action)
        warnings.simplefilter(action, (UserWarning, FutureWarning))
        LOG.warning("logged")
    assert caplog.messages == ["logged"]


def test_one_filter_hides_all_but_errors(caplog, capsys):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore", errors.MPITrainWarning)
        warn("warned")
        LOG.warning("logged")
        mpi_lifecycle.warn(0, "noted")
        LOG.error("lost")
        mpi_lifecycle.warn(0, "hangs", urgent=True)
    assert (caught, caplog.messages) == ([], ["lost"])
    assert re.findall("noted|hangs", capsys.readouterr().err) == ["hangs"]


def test_a_fatal_warning_is_not_taken_for_a_failed_save(tmp_path):
    metric = torch.nn.Identity()
    metric.state_dict = lambda: warn("of the state", errors.ResultWarning)
    model = torch.nn.Linear(1, 1)
    with warnings.catch_warnings(), mt.Checkpoints(tmp_path, comm="self") as checkpoints:
        checkpoints.save(1, model=model)
        warnings.simplefilter("error", errors.ResultWarning)
        with pytest.raises(errors.ResultWarning, match="of the state"):
            checkpoints.save(2, model=model, state={"metric": metric})
        assert checkpoints.load(model=model) == 1


PROGRAM = """
import logging, warnings
from mpitrain.runtime import mpi_lifecycle
from mpitrain.utils import log, user_code
ours = logging.getLogger("mpitrain")
{}
warnings.filterwarnings("ignore", "hidden")
for _ in range(2):
    user_code.warn("WARNED".lower())
user_code.warn("hidden")
log.get_logger("mpitrain.data").warning("logged")
mpi_lifecycle.warn(0, "noted")
"""


@pytest.mark.parametrize(
    "setup, on_console, in_file",
    [
        ("", "warned logged noted", ""),
        ("logging.basicConfig()", "warned logged noted", ""),
        ("logging.basicConfig(filename='log')", "warned noted", "logged"),
        ("ours.addHandler(logging.StreamHandler())", "warned logged noted", ""),
        ("ours.addHandler(logging.FileHandler('log'))", "warned", "warned logged noted"),
        ("ours.setLevel(logging.ERROR)", "warned", ""),
    ],
)
def test_each_message_is_printed_once(setup, on_console, in_file, tmp_path):
    (tmp_path / "log").touch()
    command = [sys.executable, "-c", PROGRAM.format(setup)]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    for text, expected in (ended.stderr, on_console), ((tmp_path / "log").read_text(), in_file):
        assert re.findall("warned|hidden|logged|noted", text) == expected.split(), text
