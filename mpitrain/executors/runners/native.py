"""The native runner: the protocol of `python.PythonRunner`, carried out by native/runner.c.

The library is mpitrain/_native/libmpitrain.so, made by `make native`, by `pip install .`, or by
native/build.py; MPITRAIN_NATIVE names another. It is compiled without mpi.h: the entry points come
from the library that mpi4py loaded, and handles are passed by their bytes, so one binary serves
every MPI. Where it is missing, `make_runner` returns None and `reason` says why.
"""

import ctypes
import importlib.util
import sys
import weakref
from ctypes import POINTER, Structure, c_double, c_int, c_int64, c_uint32, c_void_p
from importlib.machinery import EXTENSION_SUFFIXES
from itertools import takewhile
from pathlib import Path

from mpi4py import MPI

from mpitrain.executors.runners import spans
from mpitrain.executors.runners.dtypes import OPS
from mpitrain.executors.runners.node import Exchange
from mpitrain.executors.runners.prepared import NO_MEMORY, PATIENTLY, NativeCall, Prepared
from mpitrain.executors.runners.python import too_short
from mpitrain.executors.runners.tables import Tables
from mpitrain.utils.native import BUILT, load_library

ABI = 16      # MT_ABI of native/runner.h
SHORT = -3    # MT_SHORT of native/runner.h
MOST = 64     # runs that one advance can report as ended
POLITE = 20e-6
COPYING = 3e-6  # seconds of a poll that copies; one that finds nothing takes 0.8e-6 on a Zen 1
NETWORK_COPYING = 12e-6  # the same between nodes, where an empty poll makes system calls
_STATES = ("active", "done", "failed")
_SLOT_ERRORS = {-1: "the process of rank {}, on this node, is gone",
                -2: "rank {}, on this node, is in another call"}
_loaded = {"library": None, "reason": "not looked for yet"}


class _Mpi(Structure):
    """struct mt_mpi."""

    _fields_ = [("isend", c_void_p), ("irecv", c_void_p), ("test", c_void_p),
                ("testsome", c_void_p), ("get_count", c_void_p), ("byte", c_void_p),
                ("handle_size", c_int64), ("request_size", c_int64), ("status_size", c_int64)]


class _Seen(Structure):
    """struct mt_run."""

    _fields_ = [("state", c_int64), ("round", c_int64), ("peer", c_int64),
                ("error", c_int64), ("failing", c_int64), ("indices", POINTER(c_int)),
                ("statuses", c_void_p), ("first_message", c_int64), ("expected", c_int64),
                ("received", c_int64)]


class NativeRun:
    """A Plan, or a library call, under way. Its attributes may be read from any thread."""

    def __init__(self, library, address, plan, tables, request=None, what=""):
        self.plan = plan
        self.what = what
        self.error = None         # text, once failed
        self.rounds = len(plan.rounds) if plan else 1
        self.seen = _Seen.from_address(address)
        self.address = address
        self._library = library
        self._keep = tables, request  # the run reads them until it ends

    @property
    def state(self):
        """active, done or failed."""
        return _STATES[self.seen.state]

    @property
    def round(self):
        """The round under way, from 0; `rounds` once all are over."""
        return self.seen.round

    @property
    def peer(self):
        """The rank awaited; once failed, the rank blamed; None if none or not known."""
        peer = self.seen.peer
        if peer < 0:
            return None
        return self.plan.team[peer] if isinstance(self.plan, Exchange) and self.plan.team else peer

    @property
    def status(self):
        """The MPI.Status of a library call that is done."""
        status = MPI.Status()
        ctypes.memmove(MPI._addressof(status), self.seen.statuses, MPI._sizeof(status))
        return status

    def __del__(self):
        if self.state == "done":  # a failed run is never freed: MPI may still write to it
            self._library.mt_free(self.address)


class NativeRunner:
    """Advances many Runs at once. One thread at a time may call it, `wake` excepted.

    polite: seconds of polling before each poll offers the core to others, 0 where ranks share it.
    near: whether all messages stay on the node.
    """

    def __init__(self, library, polite=POLITE, near=False):
        self._library = self.library = library
        self.polite = polite
        self._mpi = _entry_points()
        self._ended = (c_void_p * MOST)()
        self.again = library.again  # see native/again.c; None without it
        self._engine = library.mt_open(ctypes.byref(self._mpi), self._ended, MOST, polite,
                                       COPYING if near else NETWORK_COPYING)
        if not self._engine:
            raise MemoryError("the native runner could not be made")
        self._tables = weakref.WeakKeyDictionary()
        self._active = {}         # address of struct mt_run -> NativeRun
        self._failed = []

    def __del__(self):
        if not self._active and not self._failed:
            self._library.mt_close(self._engine)

    def start(self, plan, address, comm, tag):
        """Begin `plan` on the buffer at `address`; return its Run. Local.

        Of an Exchange (see `node`), comm is the lane's Slots, and the tag is not needed.
        """
        if isinstance(plan, Exchange):
            run = self._library.mt_slots_start(self._engine, comm.address, plan.address, address)
            return self._begun(run, plan, comm)
        tables = self._tables_of(plan)
        run = self._library.mt_start(self._engine, tables.address, address, MPI._addressof(comm),
                                     tag)
        return self._begun(run, plan, tables)

    def run(self, plan, address, comm, tag, seconds, spin):
        """Start `plan` while nothing else is under way, and advance it; in one call of C.

        Return None if it has ended well, else its Run: still active after `seconds`, or failed.
        """
        prepared = self.prepare(plan, comm, seconds, spin)
        return None if prepared.start(address, PATIENTLY, tag) else prepared.run()

    def prepare(self, plan, comm, seconds, spin):
        """Return what does `plan` again and again, as `run` does; comm: as of `start`."""
        if plan.shared:
            kept, where = comm, (None, None, comm.address, plan.address)
        else:
            kept = self._tables_of(plan)
            where = kept.address, MPI._addressof(comm), None, None
        return Prepared(self, plan, (kept, comm),
                        NativeCall(self._engine, *where, seconds, spin))

    def left(self, address, plan, kept):
        """Return the Run that `run` could not bring to a good end."""
        run = self._begun(address, plan, kept)
        if run.seen.state != 0:
            self._over([run])
        return run

    def start_request(self, request, what):
        """Return the Run of `request`, a call of the MPI library's own. Local."""
        run = self._library.mt_watch(self._engine, MPI._addressof(request))
        return self._begun(run, None, None, request, what)

    def _tables_of(self, plan):
        tables = self._tables.get(plan)
        if tables is None:
            tables = self._tables[plan] = Tables(plan)
        return tables

    def _begun(self, address, *rest):
        if not address or address == NO_MEMORY:
            raise MemoryError("no memory for the scratch of a collective")
        run = self._active[address] = NativeRun(self._library, address, *rest)
        return run

    def advance(self, seconds, spin):
        """Test all runs until one ends, `wake` is called, or `seconds` have passed."""
        if not self._ended[0]:  # else a signal's exception kept us from reading them last time
            self._library.mt_advance(self._engine, seconds, spin)
        ended = self._over([self._active[run] for run in takewhile(bool, self._ended)])
        self._ended[:len(ended)] = [None] * len(ended)
        return ended

    def _over(self, ended):
        for run in ended:
            del self._active[run.address]
            if run.seen.state == 2:
                self._failed.append(run)
                self._explain(run)
        return ended

    def wake(self):
        """End the running advance, or the next one, at once. From any thread."""
        self._library.mt_wake(self._engine)

    def _explain(self, run):
        """Put the library's words into run.error, and the peer whose message failed."""
        seen = run.seen
        code = seen.error
        if isinstance(run.plan, Exchange):
            run.error = _SLOT_ERRORS[code].format(run.peer)
            return
        if code == SHORT:
            run.error = too_short(run.peer, seen.expected, seen.received)
            return
        if MPI.Get_error_class(code) == MPI.ERR_IN_STATUS:
            status = MPI.Status()
            size = MPI._sizeof(status)
            for i in range(seen.failing):
                ctypes.memmove(MPI._addressof(status), seen.statuses + i * size, size)
                if status.Get_error() not in (MPI.SUCCESS, MPI.ERR_PENDING):
                    code = status.Get_error()
                    message = seen.first_message + seen.indices[i]
                    seen.peer = int(run._keep[0].messages[message, 0])
                    break
        run.error = MPI.Get_error_string(code)


def make_runner(path="", polite=POLITE, near=False):
    """Return a NativeRunner, or None if the library cannot be had: see `reason`. Local.

    path: the shared library, '' for the one that was built beside the package. The others: see
    there.
    """
    library = load(path)
    if library is not None and MPI._sizeof(MPI.Comm) != MPI._sizeof(MPI.Datatype):
        _loaded.update(library=None, reason="this MPI's handles are not all of one size")
        return None
    return NativeRunner(library, polite, near) if library is not None else None


def reason():
    """Return why there is no native runner; None if there is one."""
    return _loaded["reason"]


def load(path=""):
    """Return the library at `path`, its functions declared; None, and a reason, if it is unfit."""
    path = Path(path or BUILT)
    library, why_not = load_library(_signatures(), path, ABI)
    _loaded.update(library=None, reason=why_not)
    if library is None:
        return None
    library.entries = [ctypes.cast(function, c_void_p).value
                       for function in (library.mt_begin, library.mt_briefly)]
    library.again = _extension(path)
    spans.use_extension(library.again)
    library.held = ctypes.PyDLL(str(path))  # the same, called with Python's lock held
    library.held.mt_begin.restype = library.held.mt_briefly.restype = c_void_p
    _loaded["library"] = library
    return library


def _extension(path):
    """Return the extension module that was built beside the library at `path`, or None."""
    # a Python without its lock names no such suffix: it would load the file, and crash
    if ".abi3.so" not in EXTENSION_SUFFIXES:
        return None
    name = "mpitrain._native.again"  # whole: it is entered in sys.modules, beside the program's own
    spec = importlib.util.spec_from_file_location(name, path.with_name("again.abi3.so"))
    try:
        again = importlib.util.module_from_spec(spec)
    except ImportError:  # there is none
        return None
    return again if again.abi == ABI else None


def reduction(op, dtype):
    """Return a new MPI.Op that folds as `folds` does; None without the native part."""
    library = _loaded["library"]
    function = library and library.mt_reduction(OPS[op], dtype.code)
    if not function:
        return None
    handle = (ctypes.c_ubyte * MPI._sizeof(MPI.Op))()
    create = ctypes.CDLL(MPI.__file__).MPI_Op_create
    create.argtypes = [c_void_p, c_int, c_void_p]
    code = create(function, 1, handle)
    if code != MPI.SUCCESS:
        raise MPI.Exception(code)
    return MPI.Op.fromhandle(int.from_bytes(bytes(handle), sys.byteorder))


def _entry_points():
    """Return the struct of what the runner needs of the MPI library that mpi4py loaded."""
    mpi = ctypes.CDLL(MPI.__file__)
    entries = [ctypes.cast(function, c_void_p)
               for function in (mpi.MPI_Isend, mpi.MPI_Irecv, mpi.MPI_Test, mpi.MPI_Testsome,
                                mpi.MPI_Get_count)]
    return _Mpi(*entries, MPI._addressof(MPI.BYTE), MPI._sizeof(MPI.Comm),
                MPI._sizeof(MPI.Request), MPI._sizeof(MPI.Status))


def _signatures():
    pointer = c_void_p
    return (
            ("mt_open", pointer, [pointer, pointer, c_int64, c_double, c_double]),
            ("mt_folds", POINTER(ctypes.c_char_p), []),  # the struct begins with its name
            ("mt_close", None, [pointer]),
            ("mt_start", pointer, [pointer, pointer, pointer, pointer, c_int]),
            ("mt_watch", pointer, [pointer, pointer]),
            ("mt_advance", c_int64, [pointer, c_double, c_double]),
            ("mt_wake", None, [pointer]),
            ("mt_free", None, [pointer]),
            ("mt_slots_nbytes", c_int64, [c_int64, c_int64]),
            ("mt_slots_open", pointer, [pointer, c_int64, c_int64, c_int64, c_int]),
            ("mt_streaming_pays", c_int, []),
            ("mt_slots_close", None, [pointer]),
            ("mt_slots_in_place", c_int64, [pointer]),
            ("mt_region_allocate", c_int, [c_int64, c_int, pointer]),
            ("mt_region_free", None, [pointer]),
            ("mt_slots_abandon", None, [pointer]),
            ("mt_ticks_of_memory", c_uint32, [pointer]),
            ("mt_measure", c_int, [pointer, pointer, c_uint32]),
            ("mt_again", pointer, None),  # a byref: to declare it takes longer at each call
            ("mt_begin", pointer, None),
            ("mt_briefly", pointer, None),
            ("mt_slots_start", pointer, [pointer, pointer, pointer, pointer]),
            ("mt_gate_open", None, [pointer]),
            ("mt_is_set", c_int, [pointer]),
            ("mt_reduction", pointer, [c_int64, c_int64]))
