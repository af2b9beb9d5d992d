"""Names: methods as people type them, int8, local_sgd(every=16), local_sgd+int8."""

from __future__ import annotations

import ast
from typing import Any

from mpitrain import compressors, synchronizers
from mpitrain.config import nearest
from mpitrain.errors import UsageError

DENSE = "dense"  # gradients as they are, in every step: what the others are compared with


def known() -> list[str]:
    """Return the names of all methods, dense first."""
    return [
        DENSE,
        *compressors.TABLE,
        *(name for name, kind in synchronizers.TABLE.items() if kind),
    ]


def options(method: str) -> dict[str, Any]:
    """Return what `method` is for a DistributedOptimizer. Raises UsageError."""
    found: dict[str, Any] = {}
    for part in method.split("+"):
        word, _, given = part.strip().partition("(")
        if word not in known():
            raise UsageError(f"method {part!r}: {nearest(word, known())}")
        if word == DENSE:
            continue
        option, table = (
            ("compressor", compressors.TABLE)
            if word in compressors.TABLE
            else ("synchronizer", synchronizers.TABLE)
        )
        if option in found:
            raise UsageError(f"method {method!r} has two {option}s; give one")
        kind: Any = table[word]
        places, named = _arguments(part, given)
        try:
            found[option] = kind(*places, **named)
        except TypeError as error:
            raise UsageError(f"method {part!r}: {error}") from None
    return found


def _arguments(part: str, given: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments in `given`, what stands behind the first bracket of `part`."""
    if not given:
        return [], {}
    try:
        call: Any = ast.parse(f"f({given}", mode="eval").body
        return (
            [ast.literal_eval(value) for value in call.args],
            {word.arg: ast.literal_eval(word.value) for word in call.keywords},
        )
    except (SyntaxError, ValueError, AttributeError):
        raise UsageError(f"method {part!r}: write options like local_sgd(every=16)") from None


def split(text: str) -> list[str]:
    """Return the methods of a list with commas, those within brackets left alone."""
    found, depth = [""], 0
    for letter in text:
        depth += (letter == "(") - (letter == ")")
        if letter == "," and depth == 0:
            found.append("")
        else:
            found[-1] += letter
    return [name.strip() for name in found if name.strip()]
