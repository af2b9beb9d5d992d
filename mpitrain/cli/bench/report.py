"""The figures of a benchmark, and the five ways to print them. Only rank 0 prints.

time: of one call, the median over the samples, of the slowest rank. algbw: message bytes over time.
busbw: algbw times what the algorithm-free count of bytes per link is, as in nccl-tests: comparable
between collectives and numbers of ranks. ratio: time over that of the first peer (the library's own
call, if it runs) in the same round, with the 95 % interval of its median. bound: see `limits`.
peer_ratio: the same ratio to whichever of mpi and gloo has the lower median at that size.
"""

import json
from dataclasses import asdict, dataclass, fields
from statistics import geometric_mean

from mpitrain.cli.bench import limits
from mpitrain.cli.bench.contenders import MAPPED
from mpitrain.cli.common.format import format_size
from mpitrain.cli.common.statistics import interval, median, quartiles, ratios
from mpitrain.errors import UsageError
from mpitrain.utils import textfile

FAILED = 1.05  # of the bound: who is that fast shows that it is none
REFERENCES = ("mpi", "library", "gloo")  # what ratios are taken to: the first that runs
PEERS = ("mpi", "gloo")  # these run none of our code


@dataclass(frozen=True)
class Row:
    """One contender at one size; seconds, and bytes a second."""

    nbytes: int
    count: int          # elements
    name: str
    seconds: float      # median
    low: float          # quartiles: half of the samples lie between
    high: float
    reference: str      # what the ratio is taken to
    ratio: float        # median of the paired ratios
    ratio_low: float    # its 95 % interval
    ratio_high: float
    algbw: float
    busbw: float
    bound: float | None       # seconds; None: measuring it failed, for a contender was faster
    bound_part: float | None  # bound over time: 1 is as fast as this machine can be
    before: float       # seconds in the baseline, 0 if it has no such row
    cores: str = ""     # those of the ranks: near, far, both in turn; "" if not known
    peer_ratio: float | None = None  # to the faster peer; None for a peer, or if none runs


class Sheet:
    """All rows of one benchmark, and what is said about them."""

    def __init__(self, benchmark, dtype, measured, before):
        self.benchmark, self.dtype = benchmark, dtype
        self.measured = measured  # when, where, how
        self.left_out = {}        # name: why it was not measured
        self.before = before      # {(nbytes, name): seconds} of the baseline
        self.rows = []
        self.rates = []           # (nbytes, {gauge: bytes a second})

    def leave_out(self, name, reason):
        """Note that `name` cannot be measured, and why."""
        self.left_out.setdefault(name, reason)

    def add(self, comm, task, names, samples, gauged, cores=""):
        """Make the rows of one size from `samples`; gauged: the bytes that each gauge moves."""
        rates = [{name: nbytes / max(samples[name][pair], 1e-12) for name, nbytes in gauged.items()}
                 for pair in range(len(samples[names[0]]))]
        self.rates.append((task.nbytes, {name: median([rate[name] for rate in rates])
                                         for name in gauged}))
        bounds = [limits.bound(task.collective, task.nbytes, comm.size, comm.node_count, rate)
                  for rate in rates]
        parts = {name: median(ratios(bounds, samples[name])) for name in names}
        # With mapped buffers a rank reads several at once, which can beat the gauge's single pass.
        held = all(part <= FAILED for name, part in parts.items() if name != MAPPED)
        reference = next((name for name in REFERENCES if name in names), names[0])
        faster = min((samples[name] for name in PEERS if name in names), key=median, default=None)
        rows = []
        for name in names:
            to_peer = None if name in PEERS or not faster else median(ratios(samples[name], faster))
            seconds = median(samples[name])
            paired = ratios(samples[name], samples[reference])
            algbw = task.nbytes / seconds
            rows.append(Row(task.nbytes, task.count, name, seconds, *quartiles(samples[name]),
                            reference, median(paired), *interval(paired), algbw,
                            algbw * factor(task.collective, comm.size),
                            median(bounds) if held else None, parts[name] if held else None,
                            self.before.get((task.nbytes, name), 0.0), cores, to_peer))
        self.rows += rows
        return rows


def factor(collective, size):
    """Return busbw over algbw for `size` ranks. Source: nccl-tests, doc/PERFORMANCE.md."""
    others = (size - 1) / size
    return {"all_reduce": 2 * others, "reduce_scatter": others, "all_gather": others,
            "all_to_all": others}.get(collective, 1.0)


def baseline(path):
    """Return {(nbytes, name): seconds} of an earlier --format json, in the file `path`."""
    try:
        rows = json.loads(textfile.read(path))["rows"]
        return {(row["nbytes"], row["name"]): row["seconds"] for row in rows}
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise UsageError(f"--baseline={path!r} is not what --format json prints: {error}") from None


class Table:
    """For reading: a line per contender."""

    HEAD = (f"{'size':>6} {'what':<20} {'us':>10} {'quartiles':>21} {'ratio':>7} "
            f"{'95 %':>13} {'algbw':>7} {'busbw':>7} {'bound us':>10} {'of it':>6} {'cores':>5}")

    def __init__(self, sheet):
        self.sheet = sheet
        print(f"# {sheet.benchmark} {sheet.dtype}: {sheet.measured['how']}\n"
              f"# {sheet.measured['when']}, {sheet.measured['where']}\n"
              f"# median us of a call of the slowest rank; every result checked; ratio: to the "
              f"first of mpi, library, gloo; GB/s\n{self.HEAD}"
              + ("  before" if sheet.before else ""), flush=True)

    def add(self, rows):
        """Print the rows of one size."""
        for row in rows:
            change = f"  {row.seconds / row.before:6.2f}x" if row.before else ""
            between = f"{row.low * 1e6:.2f} .. {row.high * 1e6:.2f}"
            bound = (f"{'failed':>10} {'':>6}" if row.bound is None else
                     f"{row.bound * 1e6:>10.2f} {row.bound_part:>6.0%}")
            interval_ = f"{row.ratio_low:.2f} .. {row.ratio_high:.2f}"
            print(f"{format_size(row.nbytes):>6} {row.name:<20} {row.seconds * 1e6:>10.2f} "
                  f"{between:>21} {row.ratio:>7.2f} {interval_:>13} {row.algbw / 1e9:>7.2f} "
                  f"{row.busbw / 1e9:>7.2f} {bound} {row.cores or '?':>5}{change}", flush=True)

    def end(self):
        """Print the ratios to the faster peer, what was measured beside, and what was left out."""
        compared = [row for row in self.sheet.rows if row.peer_ratio is not None]
        for name in dict.fromkeys(row.name for row in compared):
            rows = [row for row in compared if row.name == name]
            each = ", ".join(f"{format_size(row.nbytes)} {row.peer_ratio:.2f}" for row in rows)
            print(f"# {name}, time over the faster peer's: {each}; geometric mean "
                  f"{geometric_mean(row.peer_ratio for row in rows):.2f}")
        for nbytes, rates in self.sheet.rates[-1:]:
            rates = ", ".join(f"{name} {rate / 1e9:.2f} GB/s" for name, rate in rates.items())
            print(f"# the bound's rates at {format_size(nbytes)}: {rates}")
        if any(row.bound is None for row in self.sheet.rows):
            print(f"# bound failed: something took less than {1 / FAILED:.0%} of it; measure again "
                  f"on a quiet machine")
        for name, reason in self.sheet.left_out.items():
            print(f"# {name} not measured: {reason}")


class Osu:
    """As the OSU micro-benchmarks print: a line per size, a column of us per contender."""

    def __init__(self, sheet):
        self.sheet, self.names = sheet, None

    def add(self, rows):
        """Print the rows of one size."""
        if self.names is None:
            self.names = [row.name for row in rows]
            print(f"# mpitrain {self.sheet.benchmark} Latency Test, {self.sheet.dtype}\n"
                  f"{'# Size':<12}" + "".join(f"{name + ' (us)':>24}" for name in self.names))
        shown = {row.name: row.seconds * 1e6 for row in rows}
        print(f"{rows[0].nbytes:<12}" + "".join(
            f"{shown.get(name, float('nan')):>24.2f}" for name in self.names), flush=True)

    def end(self):
        """Nothing follows."""


class Nccl:
    """As nccl-tests print, in place; a group of lines per contender at the end."""

    HEAD = ("#       size         count      type   redop    root     time   algbw   busbw #wrong\n"
            "#        (B)    (elements)                               (us)  (GB/s)  (GB/s)       ")

    def __init__(self, sheet):
        self.sheet = sheet

    def add(self, rows):
        """Keep them for the end."""

    def end(self):
        """Print all rows."""
        sheet = self.sheet
        op = "sum" if sheet.benchmark in ("all_reduce", "reduce_scatter") else "none"
        root = 0 if sheet.benchmark == "broadcast" else -1
        for name in dict.fromkeys(row.name for row in sheet.rows):
            print(f"# {sheet.benchmark}, {name}\n{self.HEAD}")
            for row in sheet.rows:
                if row.name == name:  # #wrong is 0: anything else ends the benchmark
                    print(f"{row.nbytes:>12}  {row.count:>12}  {sheet.dtype:>8}  {op:>6}  "
                          f"{root:>6}  {row.seconds * 1e6:>7.2f}  {row.algbw / 1e9:>6.2f}  "
                          f"{row.busbw / 1e9:>6.2f}  {0:>5}")


class Csv:
    """For a spreadsheet: the fields of Row, a line per contender and size."""

    def __init__(self, sheet):
        self.sheet = sheet
        print(",".join(["benchmark", "dtype", *(field.name for field in fields(Row))]))

    def add(self, rows):
        """Print the rows of one size."""
        for row in rows:
            print(",".join([self.sheet.benchmark, self.sheet.dtype,
                            *map(str, asdict(row).values())]), flush=True)

    def end(self):
        """Nothing follows."""


class Json:
    """For programs, and for --baseline: one document."""

    def __init__(self, sheet):
        self.sheet = sheet

    def add(self, rows):
        """Keep them for the end."""

    def end(self):
        """Print the document."""
        sheet = self.sheet
        print(json.dumps({"benchmark": sheet.benchmark, "dtype": sheet.dtype,
                          "measured": sheet.measured, "left_out": sheet.left_out,
                          "rates": [{"nbytes": nbytes, **rates} for nbytes, rates in sheet.rates],
                          "rows": [asdict(row) for row in sheet.rows]}, indent=1))


FORMATS = {"table": Table, "osu": Osu, "nccl": Nccl, "csv": Csv, "json": Json}
