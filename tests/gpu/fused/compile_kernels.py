"""Compile the kernels as their launches would, for GPUs that need not be there."""

import re
import sys
from types import SimpleNamespace

import torch
import triton
from triton.backends.compiler import GPUTarget

from mpitrain.compressors import TABLE, fused, sweeps, triton_kernels
from mpitrain.compressors.int8_blocks import Int8Blocks

TARGETS = ("cuda", 90, 32), ("hip", "gfx942", 64)
# What rounds differently from the CPU. The square root never gets a denormal.
INEXACT_PTX = r"\bfma\.\S+|\S+\.(?:approx|full)\S*|\s(?!sqrt)\S+\.ftz\S*|\b(?:add|sub|mul)\.f32"


class Compiler:
    """Takes a kernel's place, and keeps the binary that each launch would run."""

    def __init__(self, kernel, binaries):
        self.kernel, self.binaries = kernel, binaries

    def __getitem__(self, grid):
        return lambda *args, **options: self.binaries.add(
            self.kernel.warmup(*args, grid=grid, **options)
        )


def select(target):
    driver = SimpleNamespace(
        get_current_device=lambda: target.arch,
        get_current_stream=lambda device: 0,
        get_current_target=lambda: target,
    )
    triton.runtime.driver.set_active(driver)


def launch_all(codec, dtype):
    """Vary all that Triton could specialize on: ones, multiples of 16, widths and addresses."""
    kernels = codec._kernels()
    for count, offset, gaps in (1, 1, ()), (4096, 0, ((1, 2),)), (1 << 32, 3, ()):
        values = torch.empty(offset + count, dtype=dtype, device="meta")[offset:]
        messages = values.new_empty(2, codec.length(count), dtype=torch.uint8)
        residual = values.float() if offset else None
        kernels.encode(values, messages, count, residual, fused.Seeds(count, count, count))
        kernels.decode(messages, values, count, gaps, offset)
        kernels.sum(messages, values, 2)


def launch_round():
    """Launch nine variants of the kernels that only a round uses, varied as in `launch_all`."""
    codec = TABLE["int1"]()
    for count, offset, factor in (1, 1, 1.0), (4096, 0, 0.7), (1 << 32, 3, 0.0):
        wide = torch.empty(offset + count, device="meta")[offset:]
        narrow = torch.empty(offset + count, dtype=torch.bfloat16, device="meta")[offset:]
        messages = wide.new_empty(1 + 5 * offset, codec.length(count), dtype=torch.uint8)
        codec._kernels().encode_mean(messages, wide, messages[-1])
        sweeps._launch("swap_delta", (narrow, wide))
        sweeps._launch("outer_step", (narrow, wide, wide, factor, factor, True))
        sweeps._launch("outer_step", (None, wide, None, factor, factor, False))
        sweeps._launch("add_decayed", (wide, wide, factor, factor))
        blocks = Int8Blocks.zeros(count, wide.device)
        sweeps._launch("add_blocks", (None, wide, blocks, factor))
        sweeps._launch("store_blocks", (None, wide, blocks, factor))
        sweeps._launch("narrow_outer_step", (narrow, wide, blocks, *[factor] * 4))
        sweeps._launch("narrow_outer_step", (None, wide, blocks, *[factor] * 4))


def check(target, binaries, case, exact=()):
    for code in (binary.asm for binary in binaries):
        if target[0] == "cuda":
            inexact = set(re.findall(INEXACT_PTX, code["ptx"]))
            assert code["cubin"] and inexact <= set(exact), (target, case, inexact)
        else:
            assert code["hsaco"] and "float_denorm_mode_32 3" in code["amdgcn"]


def main(cases):
    binaries = set()
    names = "encode", "decode", "encode_mean", "swap_delta", "outer_step", "add_decayed"
    for name in *names, "add_blocks", "store_blocks", "narrow_outer_step":
        setattr(triton_kernels, name, Compiler(getattr(triton_kernels, name), binaries))
    for target in TARGETS:
        select(GPUTarget(*target))
        for case in cases:
            name, dtype = case.split(":")
            binaries.clear()
            launch_all(TABLE[name](), getattr(torch, dtype))
            assert len(binaries) == 2, (target, case, len(binaries))
            check(target, binaries, case)
        binaries.clear()
        launch_round()
        assert len(binaries) == 9, (target, len(binaries))
        check(target, binaries, "a round", exact=["fma.rn.f32"])
        print(target[1])


if __name__ == "__main__":
    main(sys.argv[1:])
