"""The ways in which a trained model leaves a program. Each returns the exported model, reloaded."""

import copy
import io
import zipfile

import pytest
import torch

HAS_TORCHSCRIPT = hasattr(torch.jit, "script")  # torch 2.16 has none
needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="torch has no TorchScript")


def through_file(model, save, load):
    save(model, file := io.BytesIO())
    with zipfile.ZipFile(file) as archive:
        for name in archive.namelist():  # the checkout's path may be in debugging information
            assert b"mpitrain." not in archive.read(name), f"{name} refers to mpitrain"
    return load(io.BytesIO(file.getvalue()))


def deepcopy(model, inputs):
    result = copy.deepcopy(model)
    for module in result.modules():
        values = *vars(module).values(), *module._forward_pre_hooks.values()
        homes = [getattr(getattr(x, "func", x), "__module__", None) for x in values]
        assert not [home for home in homes if str(home).startswith("mpitrain")]
    return result


def pickle(model, inputs):
    return through_file(model, torch.save, lambda file: torch.load(file, weights_only=False))


def script(model, inputs):
    return through_file(torch.jit.script(model), torch.jit.save, torch.jit.load)


def trace(model, inputs):
    return through_file(torch.jit.trace(model, inputs), torch.jit.save, torch.jit.load)


def export(model, inputs, strict=False):
    program = torch.export.export(model, inputs, strict=strict)
    return through_file(program, torch.export.save, torch.export.load).module()


def strict_export(model, inputs):
    return export(model, inputs, strict=True)


def check(model, inputs, ways):
    for way in ways:
        torch.testing.assert_close(way(model, inputs)(*inputs), model(*inputs))


def working(model, inputs, ways):
    """Return those of `ways` that torch supports for this model."""
    found = []
    for way in ways:
        try:
            check(model, inputs, [way])
        except Exception:
            continue
        found.append(way)
    return found
