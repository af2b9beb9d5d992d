"""The probe for device pointers through a real MPI, on host memory: it can be passed."""

import pytest

from mpitrain.cli.doctor import pointers

pytestmark = pytest.mark.mpi(min_size=2)


class HostMemory:
    """What CudaMemory is, in host memory."""

    def __init__(self, nbytes):
        self.bytes = bytearray(nbytes)

    def write(self, data):
        self.bytes[:] = data

    def read(self):
        return bytes(self.bytes)

    def buffer(self, lo, hi):
        return memoryview(self.bytes)[lo:hi]


def test_host_memory_passes_the_probe(comm, capfd):
    pair = comm.mpi.Split(comm.rank // 2, comm.rank)
    if pair.Get_size() == 2:
        pointers.report(pair, HostMemory)
        said = capfd.readouterr().out
        assert said == ("device pointers: right\n" if comm.rank % 2 == 0 else "")
    pair.Free()
