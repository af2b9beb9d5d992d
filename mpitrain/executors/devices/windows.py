"""Windows: device memory that the ranks of a node map, so that each reads the others' (CUDA IPC).

Where a Crossing copies to host memory and back, it can copy to a window instead: the ranks exchange
between windows then, see `mapped`. Windows are never freed. What others have mapped must stay, and
the caller's tensors need not: so these are copied, which a device does at many times the speed of
the way between two.

    tensor --copy--> window <--read-- the other ranks' streams

Only where the trial of `cli.transports` has passed. Never run on a GPU.
"""

import threading

LEAST = 1 << 20   # bytes of a window; others are powers of two


def windows_of(device):
    """Return the Windows of a Device, made at the first use."""
    if not hasattr(device, "windows"):
        device.windows = Windows(device)
    return device.windows


class Windows:
    """Stands for `device` where a Crossing copies: its "host memory" is a window of the device."""

    def __init__(self, device):
        self._device = device
        self._lock = threading.Lock()  # several threads may submit at once
        self._free = []   # (window, the event after which it may be overwritten)
        self._lent = {}   # id of what `host` returned: (that, its window)

    def __getattr__(self, name):
        return getattr(self._device, name)  # all else is the device's

    def host(self, flat):
        """Return a part of a window, as long as `flat` and of its dtype."""
        nbytes = max(LEAST, 1 << (flat.nbytes - 1).bit_length())
        window = self._take(nbytes)
        part = window[:flat.nbytes].view(flat.dtype)
        self._lent[id(part)] = part, window
        return part

    def give_back(self, part, after, on_current):
        """Let others have what `host` returned once the event `after` has ended."""
        _, window = self._lent.pop(id(part))
        self._free.append((window, after))

    def _take(self, nbytes):
        with self._lock:
            for place, (window, after) in enumerate(self._free):
                if len(window) == nbytes and self.ended(after):
                    del self._free[place]
                    return window
        return self._device.window(nbytes)
