"""The command `mpitrain simulate measure`: make a profile of one's own model, for `simulate step`.

    mpitrain simulate measure mine.csv train.py --batch 32
    mpitrain simulate step --profile mine.csv --ranks 2..64

It runs the program as it is, in one process, for a few steps of its optimizer, and notes when each
layer's forward begins and when each gradient is ready. On a GPU it waits for the device at each of
them, so that the times are the device's. What it writes: see `profiles`.
"""

import csv
import os
import platform
import statistics
import time
from dataclasses import dataclass, field
from typing import Any

from mpitrain import start
from mpitrain.cli.common.args import Parser
from mpitrain.cli.perfmodel.profiles import COLUMNS, Layer
from mpitrain.errors import UsageError
from mpitrain.utils import resources

WARM = 3  # steps that are left out: the first ones allocate memory


class _Enough(BaseException):
    """Ends the program: as many steps as wanted are done."""


@dataclass
class Step:
    """What one step has shown; seconds of one clock."""

    begun: float = 0.0  # its first layer
    forward: dict[int, float] = field(default_factory=dict)  # parameter: its layer begins
    ended: float = 0.0  # the last layer before backward
    ready: dict[int, float] = field(default_factory=dict)  # parameter: its gradient is there


class Watch:
    """Notes the times of every step of a program that runs inside of `with watch:`."""

    def __init__(self, steps: int):
        self.wanted = steps + WARM
        self.steps: list[Step] = []
        self.now = Step()
        self.names: dict[int, str] = {}
        self.parameters: dict[int, Any] = {}
        self.depth = 0
        self.hooks: list[Any] = []

    def __enter__(self) -> None:
        """Hook into every module and every optimizer of this process."""
        from torch.nn.modules import module
        from torch.optim import optimizer

        self.hooks = [
            module.register_module_forward_pre_hook(self._begins),
            module.register_module_forward_hook(self._ends, always_call=True),
            optimizer.register_optimizer_step_post_hook(self._stepped),
        ]

    def __exit__(self, kind: Any, *_: Any) -> bool:
        for hook in self.hooks:
            hook.remove()
        return kind is _Enough

    def _begins(self, layer: Any, _: Any) -> None:
        import torch

        self.depth += 1
        if not torch.is_grad_enabled():
            return
        if self.depth == 1:
            self._meet(layer)
        own = [p for p in layer.parameters(recurse=False) if p.requires_grad]
        if own or not self.now.begun:
            seconds = clock(next(iter(own), None))
            self.now.begun = self.now.begun or seconds
            for parameter in own:
                self.now.forward.setdefault(id(parameter), seconds)

    def _meet(self, model: Any) -> None:
        """Learn the parameters of a model that is seen for the first time."""
        for name, parameter in model.named_parameters():
            if parameter.requires_grad and id(parameter) not in self.parameters:
                self.parameters[id(parameter)] = parameter
                self.names[id(parameter)] = name
                parameter.register_post_accumulate_grad_hook(self._is_ready)

    def _ends(self, layer: Any, _: Any, output: Any) -> None:
        self.depth -= 1
        if self.depth == 0 and not self.now.ready:
            self.now.ended = clock(next(layer.parameters(), None))

    def _is_ready(self, parameter: Any) -> None:
        self.now.ready.setdefault(id(parameter), clock(parameter))

    def _stepped(self, *_: Any) -> None:
        if self.now.ready and self.now.begun:
            self.steps.append(self.now)
        self.now = Step()
        if len(self.steps) >= self.wanted:
            raise _Enough


def clock(parameter: Any) -> float:
    """Return the time, once the device of `parameter` has done what it was told."""
    if parameter is not None and parameter.device.type == "cuda":
        import torch

        torch.cuda.synchronize(parameter.device)
    return time.perf_counter()


def layers(steps: list[Step], names: dict[int, str], nbytes: dict[int, int]) -> list[Layer]:
    """Return the Layers that the steps show, from the input to the output: medians. Pure."""
    shared = [key for key in steps[-1].ready if all(key in step.ready for step in steps)]
    ready = {
        key: statistics.median(step.ready[key] - step.ended for step in steps) for key in shared
    }
    order = sorted(shared, key=ready.__getitem__, reverse=True)
    begins = {
        key: statistics.median(step.forward.get(key, step.begun) - step.begun for step in steps)
        for key in shared
    }
    forward = statistics.median(step.ended - step.begun for step in steps)
    ends = dict(
        zip(
            sorted(begins, key=begins.__getitem__),
            [*sorted(begins.values())[1:], forward],
            strict=True,
        )
    )
    first = min(begins, key=begins.__getitem__)
    begins[first] = 0.0  # what comes before it, too
    found = []
    for place, key in enumerate(order):
        before = ready[order[place + 1]] if place + 1 < len(order) else 0.0
        found.append(
            Layer(
                names[key],
                nbytes[key],
                max(0.0, ends[key] - begins[key]),
                max(0.0, ready[key] - before),
            )
        )
    return found


def main(argv: list[str]) -> int:
    """Run the program and write its profile; return the exit code. Raises UsageError."""
    parser = Parser(
        prog="mpitrain simulate measure",
        allow_abbrev=False,
        description="Run a "
        "program for a few steps, in one process, and write how long each layer of its "
        "model computes: for mpitrain simulate step --profile FILE",
    )
    parser.add_argument("--steps", type=int, default=10, help="to measure (%(default)s)")
    parser.add_argument("file", metavar="FILE", help="the profile to write, as mine.csv")
    parser.add_argument("program", nargs="...", help="script and its arguments, or -m and a module")
    chosen = parser.parse(argv)
    if chosen.steps < 1 or not chosen.program or not chosen.file.endswith(".csv"):
        raise UsageError(
            "give --steps of at least 1, a file that ends in .csv, and the program "
            "that trains: mpitrain simulate measure mine.csv train.py"
        )
    if not os.access(os.path.dirname(chosen.file) or ".", os.W_OK):
        raise UsageError(f"{chosen.file!r} cannot be written; give a folder that is there")
    script = chosen.program[0]
    if script != "-m" and not (os.path.exists(script) or resources.find(script)):
        hint = "; options stand before the file" if script.startswith("-") else ""
        raise UsageError(f"{script!r}: no such script, seen from {os.getcwd()!r}{hint}")
    watch = Watch(chosen.steps)
    try:
        with watch:
            start.run(chosen.program)
    except SystemExit as end:
        if end.code:
            raise
    found = (
        layers(
            watch.steps[WARM:],
            watch.names,
            {
                key: parameter.numel() * parameter.element_size()
                for key, parameter in watch.parameters.items()
            },
        )
        if len(watch.steps) > WARM
        else []
    )
    if not found:
        raise UsageError(
            f"{chosen.program[0]!r} ended after {len(watch.steps)} steps of its "
            f"optimizer; {WARM + 1} are the least, the first {WARM} are left out"
        )
    write(chosen.file, found, " ".join(chosen.program), len(watch.steps) - WARM)
    return 0


def write(path: str, found: list[Layer], program: str, steps: int) -> None:
    """Write the profile, and say what to do with it."""
    import torch

    with open(path, "w", encoding="utf-8", newline="") as file:
        file.write(
            f"# {program}: medians of {steps} steps in one process on {platform.node()}, "
            f"{torch.get_num_threads()} threads, torch {torch.__version__}\n"
        )
        rows = csv.writer(file, lineterminator="\n")
        rows.writerow(COLUMNS)
        rows.writerows(
            (layer.name, layer.nbytes, f"{layer.forward:.7g}", f"{layer.backward:.7g}")
            for layer in found
        )
    print(
        f"{path}: {len(found)} gradients, {sum(layer.nbytes for layer in found) / 1e6:.1f} MB, "
        f"forward {1e3 * sum(layer.forward for layer in found):.1f} ms, backward "
        f"{1e3 * sum(layer.backward for layer in found):.1f} ms\n"
        f"mpitrain simulate step --profile {path} --ranks 2..64"
    )
