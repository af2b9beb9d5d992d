"""Measure all-reduce on emulated nodes: every algorithm, interleaved, at several rates and sizes.

    python tests/cluster/measure.py --layout 2 2 --rate 1gbit --delay 50 --sizes 4K 1M 64M

One line a size: the median of each algorithm in ms, and of those that were asked for: what auto
took compared with the best, hierarchical compared with the flat ring with the 95 % interval of the
ratio over pairs, and which part of the rate it uses: 2 (m-1)/m of the message must leave each node.
With --tune the nodes are measured first, and auto goes by the table, as after `mpitrain tune`.
Ranks start anew for each size, and new connections are slow: long messages need many --times. Root
only.
"""

import argparse
import statistics
import tempfile
from pathlib import Path

from emulated import Cluster, seconds_of

ALGORITHMS = (
    "auto",
    "hierarchical",
    "ring",
    "recursive_doubling",
    "rabenseifner",
    "direct",
    "library",
)
UNITS = {"K": 10, "M": 20, "G": 30}


def nbytes(text):
    """Return 4096 for 4K."""
    return int(text[:-1]) << UNITS[text[-1]] if text[-1] in UNITS else int(text)


def ratio(above, below):
    """Return (median, low, high) of the ratios of pairs: the 95 % interval of the median."""
    ratios = sorted(a / b for a, b in zip(above, below, strict=True))
    n = len(ratios)
    half = 0.98 * n**0.5  # 1.96 standard deviations of a binomial count, in places
    low, high = max(0, int(n / 2 - half)), min(n - 1, int(n / 2 + half + 0.5))
    return statistics.median(ratios), ratios[low], ratios[high]


def line(size, seconds, rate, nodes):
    """Return the text for one size."""
    median = {name: statistics.median(values) for name, values in seconds.items()}
    best = min((name for name in median if name != "auto"), key=median.get)
    text = f"{size:>6}" + "".join(f" {1e3 * median[name]:9.3f}" for name in median)
    text += f"   best {best}"
    if "auto" in median:
        text += f", auto {median['auto'] / median[best]:.2f} of it"
    if "hierarchical" not in median:
        return text
    if "ring" in median:
        text += "; ring/hierarchical {:.2f} [{:.2f}, {:.2f}]".format(
            *ratio(seconds["ring"], seconds["hierarchical"])
        )
    share = 2 * (nodes - 1) / nodes * nbytes(size) * 8
    if rate:
        text += f"; {100 * share / median['hierarchical'] / rate:.0f} % of the rate"
    return text


def main():
    """Make the cluster, measure, print, remove it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--layout", type=int, nargs="+", default=[2, 2], help="ranks of each node")
    parser.add_argument("--rate", default="1gbit", help="of each node's way out, in tc's words")
    parser.add_argument("--delay", type=int, default=50, help="microseconds, one way")
    parser.add_argument("--sizes", nargs="+", default=["8", "4K", "64K", "1M", "16M", "64M"])
    parser.add_argument("--times", type=int, default=30, help="of each algorithm")
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--algorithms", nargs="+", default=ALGORITHMS)
    parser.add_argument("--tune", type=int, default=0, metavar="PAIRS", help="rounds of tuning")
    options = parser.parse_args()
    rate = float(options.rate.removesuffix("gbit")) * 1e9 if "gbit" in options.rate else None
    print("  size" + "".join(f" {name[:9]:>9}" for name in options.algorithms))
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(len(options.layout), shared=[folder]) as cluster,
    ):
        cluster.shape(options.rate, options.delay)
        variables = cluster.tune(
            options.layout,
            Path(folder, "table.json"),
            options.tune,
            "--sizes",
            ",".join(options.sizes),
            "--collectives",
            "all_reduce",
        )
        for size in options.sizes:
            text = cluster.launch(
                options.layout,
                "all_reduce.py",
                nbytes(size),
                options.times,
                options.dtype,
                *options.algorithms,
                timeout=600,
                variables=variables,
            )
            print(line(size, seconds_of(text), rate, len(options.layout)), flush=True)


if __name__ == "__main__":
    main()
