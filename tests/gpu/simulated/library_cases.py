"""Right and wrong NCCL programs, through ctypes: library_cases.py CASE RANK SIZE UNIQUE_ID.

Rank 0 gets "new" as the id, and prints the one that it makes.
"""

import ctypes
import math
import os
import resource
import signal
import struct
import sys
import threading
import time
from ctypes import byref, c_size_t, c_void_p

cuda, nccl = ctypes.CDLL("libcudart.so"), ctypes.CDLL("libnccl.so.2")
cuda.stand_in_usable.restype = c_void_p
CASE, RANK, SIZE = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
SUM, PROD, MAX, MIN, AVG = range(5)
INT32, HALF, FLOAT, BFLOAT16 = 2, 6, 7, 9
FORMATS = "bBiIqQefd"  # of `struct`, by ncclDataType_t
INVALID_USAGE, NOT_READY, COPY_DEFAULT = 5, 600, 4
ONE, TWO = c_size_t(1), c_size_t(2)
WORLD = c_void_p()


class UniqueId(ctypes.Structure):
    _fields_ = [("internal", ctypes.c_byte * 128)]


def upload(values, code="f"):
    data, buffer = struct.pack(f"{len(values)}{code}", *values), c_void_p()
    cuda.cudaMalloc(byref(buffer), c_size_t(len(data)))
    cuda.cudaMemcpy(buffer, data, c_size_t(len(data)), COPY_DEFAULT)
    return buffer


def download(buffer, count=2, code="f"):
    data = ctypes.create_string_buffer(count * struct.calcsize(code))
    cuda.cudaMemcpy(data, buffer, c_size_t(len(data)), COPY_DEFAULT)
    return list(struct.unpack(f"{count}{code}", data))


def at(buffer, index):
    return c_void_p(buffer.value + 4 * index)


def all_reduce(x, out=None, count=2, dtype=FLOAT, op=SUM, comm=WORLD):
    return nccl.ncclAllReduce(x, out or x, c_size_t(count), dtype, op, comm, None)


def split(color=0, key=0):
    """Return a new communicator. It is also a barrier of the hosts, which uses no stream."""
    comm = c_void_p()
    assert nccl.ncclCommSplit(WORLD, color, key, byref(comm), None) == 0
    return comm


def connect(comm=WORLD):
    all_reduce(upload([0, 0]), comm=comm)
    cuda.cudaDeviceSynchronize()


# -- right programs, for 3 ranks; x is [RANK + 1, 1] ---------------------------------------------


def reductions(x):
    oracles = {SUM: sum, PROD: math.prod, MAX: max, MIN: min, AVG: lambda values: sum(values) / 3}
    for dtype, code in enumerate(FORMATS):
        for op, oracle in oracles.items():
            x = upload([(3, 6, 3)[RANK]], code)
            all_reduce(x, count=1, dtype=dtype, op=op)
            assert download(x, 1, code) == [oracle([3, 6, 3])], (code, op)
    all_reduce(x := upload([0x3F80, 0], "H"), dtype=BFLOAT16)  # 1.0
    assert download(x, 1, "H") == [0x4040]  # 3.0
    all_reduce(x := upload([49152, 0], "e"), dtype=HALF, op=AVG)  # the sum would overflow
    assert download(x, 1, "e") == [49152]
    op = ctypes.c_int()
    nccl.ncclRedOpCreatePreMulSum(byref(op), byref(ctypes.c_float(RANK)), FLOAT, 1, WORLD)
    all_reduce(x := upload([1, RANK]), op=op)
    assert download(x) == [3, 5]


def collectives(x):
    nccl.ncclReduce(x, x, TWO, FLOAT, SUM, 1, WORLD, None)
    assert download(x) == ([6, 3] if RANK == 1 else [RANK + 1, 1])
    nccl.ncclBcast(x, TWO, FLOAT, 1, WORLD, None)
    assert download(x) == [6, 3]
    x, out = upload([10 * RANK + k for k in range(3)]), upload([0] * 3)
    nccl.ncclAlltoAll(x, out, ONE, FLOAT, WORLD, None)
    assert download(out, 3) == [RANK, 10 + RANK, 20 + RANK]
    nccl.ncclGather(x, out, ONE, FLOAT, 2, WORLD, None)
    assert download(out, 3) == ([1, 11, 21] if RANK == 1 else [0, 10, 20])
    nccl.ncclReduceScatter(x, at(x, RANK), ONE, FLOAT, SUM, WORLD, None)
    nccl.ncclAllGather(at(x, RANK), x, ONE, FLOAT, WORLD, None)
    assert download(x, 3) == [30, 33, 36]
    assert nccl.stand_in_nccl_calls() == 6


def send_and_receive(x):
    out = upload([0] * 3)
    nccl.ncclGroupStart()
    for peer in range(3):  # rank 1 sends zero bytes
        nccl.ncclSend(x, c_size_t(RANK != 1), FLOAT, peer, WORLD, None)
        nccl.ncclRecv(at(out, peer), c_size_t(peer != 1), FLOAT, peer, WORLD, None)
    nccl.ncclGroupEnd()
    assert download(out, 3) == [1, 0, 3]


def subgroups(x):
    comm = split(color=RANK % 2, key=-RANK)
    nccl.ncclBcast(x, TWO, FLOAT, 0, comm, None)
    all_reduce(x)
    assert download(x) == [3 + 2 + 3, 3]


def asynchronous(x):
    """Rank 0's call returns before the others call, and sees what earlier stream work writes."""
    connect()
    waits = cuda.stand_in_host_waits()
    if RANK != 0:
        split()
    all_reduce(x)
    all_reduce(x)
    if RANK == 0:
        assert cuda.cudaStreamQuery(None) == NOT_READY
        split()
    assert cuda.stand_in_host_waits() == waits
    cuda.cudaStreamSynchronize(None)
    assert cuda.stand_in_host_waits() == waits + 1
    assert download(x) == [18, 9]


# -- rank 1 is lost, and rank 0 hangs until it aborts --------------------------------------------


def assert_hangs_until_abort(call, number=signal.SIGKILL):
    if RANK == 1:
        os.kill(os.getpid(), number)
    thread, start = threading.Thread(target=call), time.process_time()
    thread.start()
    thread.join(0.2)
    assert thread.is_alive()
    assert time.process_time() - start < 0.1, "the wait spins"
    nccl.ncclCommAbort(WORLD)
    thread.join()
    assert nccl.stand_in_nccl_aborts() == 1


def dead_peer(x):
    connect()
    assert_hangs_until_abort(connect)


def stopped_peer(x):
    connect()
    assert_hangs_until_abort(connect, signal.SIGSTOP)


def first_collective(x):
    assert_hangs_until_abort(lambda: all_reduce(x))


def first_send(x):
    connect()
    assert_hangs_until_abort(lambda: nccl.ncclSend(x, ONE, FLOAT, 1, WORLD, None))


# -- wrong programs, for 2 ranks -----------------------------------------------------------------


def order(x):
    calls = [lambda: all_reduce(x), lambda: nccl.ncclBcast(x, TWO, FLOAT, 0, WORLD, None)]
    calls[RANK]()
    calls[1 - RANK]()


def communicator_order(x):
    comms = [WORLD, split()]
    for comm in comms:
        connect(comm)
    all_reduce(x, comm=comms[RANK])
    all_reduce(x, comm=comms[1 - RANK])


def count(x):
    all_reduce(x, count=1 + RANK)


def receive_count(x):
    (nccl.ncclSend, nccl.ncclRecv)[RANK](x, c_size_t(1 + RANK), FLOAT, 1 - RANK, WORLD, None)


def dtype(x):
    all_reduce(x, dtype=(FLOAT, INT32)[RANK])


def op(x):
    all_reduce(x, op=(SUM, MAX)[RANK])


def root(x):
    nccl.ncclBcast(x, TWO, FLOAT, RANK, WORLD, None)


def host_pointer(x):
    all_reduce(x, ctypes.create_string_buffer(8))


def other_gpu(x):
    cuda.cudaSetDevice(3)
    x = upload([0, 0])
    cuda.cudaSetDevice(RANK)
    all_reduce(x)


def short_buffer(x):
    all_reduce(x, count=3)


def overlap(x):
    all_reduce(x := upload([0] * 3), at(x, 1))


def gather_overlap(x):
    nccl.ncclAllGather(at(x, 1 - RANK), x, ONE, FLOAT, WORLD, None)


def freed(x):
    cuda.cudaFree(x)
    all_reduce(x)


def reused(x):
    """Rank 0 overwrites the input of a send that has begun, and whose receiver is late."""
    other = upload([0, 0])
    (nccl.ncclSend, nccl.ncclRecv)[RANK](x, TWO, FLOAT, 1 - RANK, WORLD, None)  # connects
    if RANK == 0:
        nccl.ncclGroupStart()
        nccl.ncclSend(other, TWO, FLOAT, 1, WORLD, None)
        nccl.ncclSend(x, TWO, FLOAT, 1, WORLD, None)
        nccl.ncclGroupEnd()
    else:
        nccl.ncclRecv(other, TWO, FLOAT, 0, WORLD, None)
        cuda.cudaDeviceSynchronize()
    split()
    ctypes.memset(cuda.stand_in_usable(x), 0, 8)
    split()
    if RANK == 1:
        nccl.ncclRecv(x, TWO, FLOAT, 0, WORLD, None)


def destroyed(x):
    nccl.ncclCommDestroy(WORLD)
    all_reduce(x)


def unsupported(x):
    nccl.ncclCommShrink()


def main():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if RANK == 0:
        nccl.ncclGetUniqueId(byref(unique := UniqueId()))
        print(bytes(unique).hex(), flush=True)
    else:
        unique = UniqueId.from_buffer_copy(bytes.fromhex(sys.argv[4]))
    cuda.cudaSetDevice(0 if CASE == "shared_gpu" else RANK)
    status = nccl.ncclCommInitRank(byref(WORLD), SIZE, unique, RANK)
    assert status == (INVALID_USAGE if CASE == "shared_gpu" else 0)
    if status == 0:
        globals()[CASE](upload([RANK + 1, 1]))
        nccl.ncclCommDestroy(WORLD)


if __name__ == "__main__":
    main()
