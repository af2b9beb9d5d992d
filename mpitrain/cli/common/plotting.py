"""Where pictures come from: matplotlib, which `pip install matplotlib` adds."""

import os
import textwrap
from pathlib import Path

from mpitrain.errors import UsageError


def pyplot(option, path=""):
    """Return matplotlib's pyplot, which draws into files only here. Local.

    Raises UsageError, naming the `option` that asks for a picture, where matplotlib is missing or
    could not write `path`: before anything is measured.
    """
    try:
        import matplotlib
    except ImportError:
        raise UsageError(f"{option} needs matplotlib: pip install matplotlib") from None
    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.backend_bases import FigureCanvasBase

    if not path:
        return pyplot
    kinds = FigureCanvasBase.get_supported_filetypes()
    path = Path(path)
    if path.suffix and path.suffix[1:].lower() not in kinds:
        raise UsageError(f"{option}={str(path)!r}: unknown image type; try {path.stem}.png or .svg")
    if not os.access(path.parent, os.W_OK):
        raise UsageError(f"{option}={str(path)!r}: {str(path.parent)!r} is not a writable folder")
    return pyplot


def finish(figure, path, caption=""):
    """Put the caption below the picture, in small letters; write the file, and close the figure."""
    if caption:
        wide = int(figure.get_figwidth() * 17)  # letters of that size in a line
        figure.supxlabel("\n".join(textwrap.wrap(caption, wide)), fontsize="small", color="dimgray")
    # Names may hold dollar signs. Ticks with matplotlib's own formulas get their text later.
    for text in figure.findobj(pyplot("").Text):
        if "$" in text.get_text():
            text.set(parse_math=False, usetex=False)
    figure.savefig(path, dpi=150)
    pyplot("").close(figure)
