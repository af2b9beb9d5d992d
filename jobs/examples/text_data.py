"""The text that the LoRA and TRL examples train on."""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

from datasets import Dataset


def load_lines() -> Dataset:
    """Return the nonblank lines of the file on the command line, in a column named "text"."""
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "file",
        nargs="?",
        help="UTF-8 text with one sample per line (default: 48 lines of Python's reference)",
    )
    file = parser.parse_args().file
    try:
        text = Path(file).read_text("utf-8-sig") if file else topics["objects"]
    except (OSError, UnicodeError) as error:
        parser.error(f"cannot read {file!r} as UTF-8 text: {error}")
    if "\0" in text:
        parser.error(f"{file!r} has NUL bytes, as in UTF-16; save it as UTF-8")
    lines = [line for line in text.splitlines() if line.strip()]
    if not lines:
        parser.error(f"{file!r} has no text; write one sample per line")
    return Dataset.from_dict({"text": lines if file else lines[:48]})
