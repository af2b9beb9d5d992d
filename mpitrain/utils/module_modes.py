"""Sets modules to training or evaluation mode, through the methods that they may override."""

import inspect

from torch.nn import Module


def set_modes(modes: list[tuple[Module, bool]]) -> None:
    """Give each module its flag `training`. A parent must come first, as it sets its children."""
    for module, training in modes:
        if module.training == training:
            continue
        if not training:
            module.eval()
        elif inspect.signature(module.train).parameters:
            module.train(True)  # as torch calls it: `mode` may have no default
        else:
            module.train()
