"""Time training steps on emulated nodes: replayed models, our schedules and DDP over gloo.

    python tests/cluster/steps.py --layout 1 1 --rate 1gbit --delay 50 -- --model replay:resnet50 \
        --schedule wait_free,dear --peers ddp,ddp:best --rounds 6 --steps 2

What follows the two dashes is for `mpitrain bench step`, whose table is printed; with --program
methods.py for that one, which times methods that train apart. Root only.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from emulated import Cluster


def main():
    """Make the cluster, measure, remove it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--layout", type=int, nargs="+", default=[1, 1], help="ranks of each node")
    parser.add_argument("--rate", default="1gbit", help="of each node's way out, in tc's words")
    parser.add_argument("--delay", type=int, default=50, help="microseconds, one way")
    parser.add_argument("--timeout", type=int, default=170, help="seconds")
    parser.add_argument("--tune", type=int, default=0, metavar="PAIRS", help="rounds of tuning")
    parser.add_argument("--program", default="step.py", help="of programs/ (%(default)s)")
    place = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options = parser.parse_args(sys.argv[1:place])
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(len(options.layout), shared=[folder, Path.cwd()]) as cluster,
    ):
        cluster.shape(options.rate, options.delay)
        print(f"nodes of {options.layout} ranks, {options.rate}, {options.delay} us one way")
        variables = cluster.tune(
            options.layout, Path(folder, "table.json"), options.tune, "--sizes", "4K,1M,16M"
        )
        print(
            cluster.launch(
                options.layout,
                options.program,
                *sys.argv[place + 1 :],
                timeout=options.timeout,
                variables=variables,
            ),
            flush=True,
        )


if __name__ == "__main__":
    main()
