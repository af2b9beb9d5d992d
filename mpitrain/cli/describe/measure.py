"""`mpitrain simulate measure`: records the layer times of a program, for `simulate step`.

The program runs unchanged in one process for a few optimizer steps, in which mpitrain saves and
records nothing. Hooks record when each layer's forward starts and when each gradient is ready,
synchronizing the GPU each time.
"""

from __future__ import annotations

import csv
import os
import platform
import time
from dataclasses import dataclass, field
from statistics import median
from typing import TYPE_CHECKING

from mpitrain import config, start
from mpitrain.cli.common.args import Parser
from mpitrain.cli.perfmodel.profiles import COLUMNS, Layer, Profile
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import resources

if TYPE_CHECKING:
    from torch import Tensor, nn

WARMUP = 3  # steps that are ignored because they allocate memory
DESCRIPTION = """Run a program for a few steps in one process, and record the time of each layer
of its model, for mpitrain simulate step --profile FILE."""


class _Done(BaseException):
    """Stops the program once enough steps are recorded."""


@dataclass
class StepTimes:
    """The timestamps of one step. Dicts are keyed by id(parameter)."""

    start: float = 0.0
    forward: dict[int, float] = field(default_factory=dict)  # when the parameter's layer starts
    forward_end: float = 0.0
    ready: dict[int, float] = field(default_factory=dict)  # when its gradient is ready
    end: float = 0.0  # of the last backward; the other fields describe the first micro-batch


class Profiler:
    """A context manager that hooks into all modules and optimizers and records their steps."""

    def __init__(self, steps: int):
        self.steps: list[StepTimes] = []
        self.names: dict[int, str] = {}
        self.nbytes: dict[int, int] = {}
        self.ddp = False
        self._parameters: list[Tensor] = []  # kept alive, so that their ids stay unique
        self._wanted = steps + WARMUP
        self._current = StepTimes()
        self._depth = 0

    @property
    def on_gpu(self) -> bool:
        return any(param.device.type == "cuda" for param in self._parameters)

    def __enter__(self) -> Profiler:
        from torch.nn.modules import module
        from torch.optim import optimizer

        self._hooks = [
            module.register_module_forward_pre_hook(self._before_forward),
            module.register_module_forward_hook(self._after_forward, always_call=True),
            optimizer.register_optimizer_step_post_hook(self._after_step),
        ]
        return self

    def __exit__(self, error: type[BaseException] | None, *_: object) -> bool:
        for hook in self._hooks:
            hook.remove()
        return error is _Done

    def _before_forward(self, layer: nn.Module, _: object) -> None:
        import torch

        self._depth += 1
        self.ddp |= isinstance(layer, torch.nn.parallel.DistributedDataParallel)
        if not torch.is_grad_enabled():
            return
        for name, param in layer.named_parameters() if self._depth == 1 else ():
            if param.requires_grad and id(param) not in self.names:
                self._parameters.append(param)
                self.names[id(param)] = name
                self.nbytes[id(param)] = param.numel() * param.element_size()
                param.register_post_accumulate_grad_hook(self._on_gradient)
        params = [param for param in layer.parameters(recurse=False) if param.requires_grad]
        if params or not self._current.start:
            now = clock(next(iter(params), None))
            self._current.start = self._current.start or now
            for param in params:
                self._current.forward.setdefault(id(param), now)

    def _after_forward(self, layer: nn.Module, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0 and not self._current.ready:
            self._current.forward_end = clock(next(layer.parameters(), None))

    def _on_gradient(self, param: Tensor) -> None:
        self._current.end = clock(param)
        self._current.ready.setdefault(id(param), self._current.end)

    def _after_step(self, *_: object) -> None:
        if self._current.ready and self._current.start:
            self.steps.append(self._current)
        self._current = StepTimes()
        if len(self.steps) >= self._wanted:
            raise _Done


def clock(param: Tensor | None) -> float:
    """Return the time after the device of `param` has finished its queued work."""
    if param is not None and param.device.type == "cuda":
        import torch

        torch.cuda.synchronize(param.device)
    return time.perf_counter()


def layers(steps: list[StepTimes], names: dict[int, str], nbytes: dict[int, int]) -> list[Layer]:
    """Return the median times of the layers, from the input to the output."""
    keys = [key for key in steps[-1].ready if all(key in step.ready for step in steps)]
    ready = {key: median(step.ready[key] - step.forward_end for step in steps) for key in keys}
    starts = {key: median(s.forward.get(key, s.start) - s.start for s in steps) for key in keys}
    total = median(step.forward_end - step.start for step in steps)
    by_start = sorted(keys, key=starts.__getitem__)
    edges = [0.0, *(starts[key] for key in by_start[1:]), total]  # 0: with all that precedes it
    forward = {key: max(0.0, edges[i + 1] - edges[i]) for i, key in enumerate(by_start)}
    order = sorted(keys, key=ready.__getitem__, reverse=True)
    edges = [*(ready[key] for key in order), 0.0]
    backward = {key: max(0.0, edges[i] - edges[i + 1]) for i, key in enumerate(order)}
    found = [Layer(names[key], nbytes[key], forward[key], backward[key]) for key in order]
    accumulating = median(step.end - max(step.ready.values()) for step in steps)
    return [Layer("other micro-batches", 0, accumulating, 0.0)] * (accumulating > 0) + found


def run(program: list[str], steps: int) -> Profiler:
    """Run `program` for `steps` steps; again as the only rank if it needs torchrun's variables.

    They are not set from the start, since Lightning would then wait for ranks that never start.
    """
    try:
        with Profiler(steps) as profiler:
            start.run(program)
    except SystemExit as stop:
        if stop.code:
            raise
    except (KeyError, ValueError) as error:
        if profiler.steps or not launch.export_one_rank(str(error)):
            raise
        print(f"{program[0]} needs torchrun's variables; starting it again as rank 0 of 1")
        return run(program, steps)
    return profiler


def main(argv: list[str]) -> int:
    parser = Parser(prog="mpitrain simulate measure", allow_abbrev=False, description=DESCRIPTION)
    parser.add_argument("--steps", type=int, default=10, help="steps to measure")
    parser.add_argument("file", metavar="FILE", help="the profile to write, such as mine.csv")
    parser.add_argument("program", nargs="...", help="script and its arguments, or -m and a module")
    args = parser.parse(argv)
    if args.steps < 1 or not args.program or not args.file.endswith(".csv"):
        hint = "give --steps of at least 1, a file that ends in .csv, and the training program"
        raise UsageError(f"{hint}: mpitrain simulate measure mine.csv train.py")
    if not os.access(os.path.dirname(args.file) or ".", os.W_OK):
        raise UsageError(f"{args.file!r} cannot be written; give an existing, writable folder")
    script = args.program[0]
    if script != "-m" and not (os.path.exists(script) or resources.find(script)):
        hint = "; put options before the file" if script.startswith("-") else ""
        raise UsageError(f"{script!r}: no such script in {os.getcwd()!r}{hint}")
    config.prefer("MEASURING", "1")  # it stays set for the program's exit handlers
    profiler = run(args.program, args.steps)
    steps = profiler.steps[WARMUP:]
    if not steps or not (measured := layers(steps, profiler.names, profiler.nbytes)):
        hint = f"at least {WARMUP + 1} are needed, since the first {WARMUP} are warm-up"
        raise UsageError(f"{script!r} ended after {len(profiler.steps)} optimizer steps; {hint}")
    write(args.file, measured, " ".join(args.program), len(steps), profiler.ddp, profiler.on_gpu)
    return 0


def write(
    path: str, measured: list[Layer], program: str, steps: int, ddp: bool = False, gpu: bool = False
) -> None:
    import torch

    device = "a GPU" if gpu else f"{torch.get_num_threads()} threads"  # see Profile.on_gpu
    where = f"{platform.node()}, {device}, torch {torch.__version__}"
    rows = [(*layer[:2], f"{layer.forward:.7g}", f"{layer.backward:.7g}") for layer in measured]
    with open(path, "w", encoding="utf-8", newline="") as file:
        file.write(f"# {program}: medians of {steps} steps in one process on {where}\n")
        csv.writer(file, lineterminator="\n").writerows([COLUMNS, *rows])
    total = Profile(path, "", tuple(measured))
    times = f"forward {1e3 * total.forward:.1f} ms, backward {1e3 * total.backward:.1f} ms"
    count = sum(layer.nbytes > 0 for layer in measured)
    print(f"{path}: {count} gradients, {total.nbytes / 1e6:.1f} MB, {times}")
    print(f"mpitrain advise --profile {path}{' --ddp' * ddp}")
    print(f"mpitrain simulate step --profile {path} --ranks 2..64")
