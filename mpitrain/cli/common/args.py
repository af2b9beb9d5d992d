"""Argument parsing shared by the commands."""

import argparse
import math
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from mpitrain import config
from mpitrain.errors import UsageError

UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


class Parser(argparse.ArgumentParser):
    """An argument parser that raises UsageError where argparse would exit."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(message)

    def add_argument(self, *flags: Any, **options: Any) -> argparse.Action:
        """Add an argument, and its default to its help unless that speaks of one."""
        action = super().add_argument(*flags, **options)
        has_default = action.nargs != 0 and action.default not in (None, "", [])
        if has_default and action.help and "default" not in action.help:
            action.help += " (default: %(default)s)"
        return action

    def parse(self, argv: Sequence[str]) -> argparse.Namespace:
        """Parse `argv`. The error for an unknown option names the nearest known one."""
        options, unknown = self.parse_known_args(argv)
        known = [name for action in self._actions for name in action.option_strings]
        config.check_names([word.split("=")[0] for word in unknown], known)
        return options


class BenchParser(Parser):
    """The parser of `mpitrain bench NAME [options]`."""

    def __init__(self, name: str, description: str | None = None) -> None:
        usage = f"%(prog)s {name} [options]"
        super().__init__("mpitrain bench", usage, description, allow_abbrev=False)
        self.add_argument("benchmark")

    def add_option(self, flag: str, default: Any, text: str) -> None:
        self.add_argument(flag, default=default, type=type(default), help=text)


def add_options(parser: argparse.ArgumentParser, helps: Mapping[str, str], **defaults: Any) -> None:
    """Add options from {"--flag [METAVAR]": help}. The default, "" if none, sets the type."""
    for key, text in helps.items():
        flags = [word for word in key.split() if word.startswith("-")]
        default = defaults.get(flags[-1][2:].replace("-", "_"), "")
        actions: Any = {bool: {"action": "store_true"}, list: {"action": "append"}}
        extra = actions.get(type(default), {"type": type(default)})
        if key.split() != flags:
            extra["metavar"] = key.split()[-1]
        parser.add_argument(*flags, default=default, help=text, **extra)


def check_at_least(options: argparse.Namespace, **minimums: float) -> None:
    """Raise UsageError for an option that is below its minimum, or not finite."""
    for name, minimum in minimums.items():
        if not minimum <= (value := getattr(options, name)) < math.inf:
            raise UsageError(f"--{name.replace('_', '-')}={value}: give at least {minimum}")


def check_writable_folder(flag: str, path: str) -> None:
    if not (os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)):
        raise UsageError(f"{flag}={path!r}: give a folder that exists and can be written")


def check_output_file(flag: str, path: str) -> None:
    """An empty `path` means that the option was not given."""
    if path and (Path(path).is_dir() or not Path(path).parent.is_dir()):
        raise UsageError(f"{flag}={path!r}: give a file in a folder that exists")


def split_commas(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


def parse_names(what: str, text: str | list[str], known: Iterable[str]) -> list[str]:
    """Return the names in a list or comma-separated text, checked against `known`."""
    names = split_commas(text) if isinstance(text, str) else text
    config.check_names(names, known, what=what)
    return names


def parse_sizes(text: str) -> list[int]:
    """Parse "8..64M", "8..64M:2" or "1K,64K" into byte counts."""
    if ".." not in text:
        return [parse_size(word) for word in text.split(",")]
    span, _, step = text.partition(":")
    low, high = (parse_size(word) for word in span.partition("..")[::2])
    factor = parse_size(step) if step else 4
    if low > high or factor < 2:
        raise UsageError(f"--sizes={text!r}: give LOW..HIGH, and steps of at least 2")
    sizes = []
    while low < high:
        sizes.append(low)
        low *= factor
    return [*sizes, high]


def parse_size(text: str) -> int:
    """Parse "4", "64K" or "1M" into bytes."""
    text = text.strip()
    number, unit = (text[:-1], text[-1].upper()) if text[-1:].isalpha() else (text, "")
    if not number.isdigit() or int(number) < 1 or unit not in UNITS:
        raise UsageError(f"{text!r} is not a size: give bytes, or a number and K, M or G")
    return int(number) * UNITS[unit]
