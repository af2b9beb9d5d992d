"""The trials of `mpitrain tune`: each finds right the way that it is about."""

import pytest

from mpitrain.cli.doctor import gates, mapping, pointers

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.each_transport]
TRIALS = {
    "by_pointers": lambda comm, device: pointers.trial(comm.mpi, pointers.CudaMemory),
    "by_mapping": lambda comm, device: mapping.trial(comm, device.on),
    "by_gates": lambda comm, device: gates.trial(comm),
}


@pytest.mark.parametrize("device, trial", TRIALS.items(), indirect=["device"], ids=TRIALS)
def test_the_trial_is_passed(comm, device, trial):
    assert trial(comm, device) == ""
