"""Render the templates of jobs/. A template holds its own reasons: '#?' and what follows.

They are left out, or, to explain, become comments above their lines.
"""

import re
from pathlib import Path

from mpitrain.cli.submit.plan import Quoted, literal
from mpitrain.errors import UsageError
from mpitrain.utils import textfile

REMEDY = "pip install jinja2"
MARK = "\0"  # stands for the '#?' of a template while it is rendered: no value can contain it


def render(folder, template, values, explain=False):
    """Return the text of jobs/`template` in `folder` with `values`."""
    try:
        import jinja2
    except ImportError:
        raise UsageError(f"batch scripts are rendered by Jinja: {REMEDY}") from None
    environment = jinja2.Environment(  # a template may be a user's own, saved anywhere
        loader=jinja2.FunctionLoader(lambda name: _source(Path(folder, name))),
        trim_blocks=True, lstrip_blocks=True, undefined=jinja2.StrictUndefined,
        keep_trailing_newline=True, autoescape=False)
    environment.filters["q"] = lambda text: text if isinstance(text, Quoted) else literal(str(text))
    try:
        return reasons(environment.get_template(template).render(values), explain, MARK)
    except jinja2.TemplateNotFound as error:
        raise UsageError(f"{folder}/{error.message}: no such template; copy it from mpitrain's "
                         "own") from None
    except OSError as error:
        raise UsageError(f"{error.filename!r}: {error.strerror}") from None
    except jinja2.TemplateError as error:
        place = f"{error.name}, line {error.lineno}" if hasattr(error, "lineno") else template
        raise UsageError(f"{folder}/{place}: {error.message}") from None


def _source(path):
    """Return the text of a template, None if there is none: a script may do without."""
    try:
        return textfile.read(path).replace("#?", MARK)
    except (FileNotFoundError, NotADirectoryError):
        return None


def reasons(text, explain, mark="#?"):
    """Return `text` without its reasons, or with each as a comment above its line. Pure."""
    lines = []
    for line in text.removesuffix("\n").split("\n"):
        code, found, reason = line.partition(mark)
        if found and explain:
            place = len(lines)
            while place and lines[place - 1].endswith("\\"):  # above the whole of a continued line
                place -= 1
            lines.insert(place, f"{re.match(' *', code)[0]}# {reason.strip().replace(mark, '#?')}")
        if code.strip() or not found:
            lines.append(code.rstrip(" \t") if found else code)
    return "\n".join(lines) + "\n"
