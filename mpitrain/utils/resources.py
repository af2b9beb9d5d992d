"""Where jobs/ is: here, in the repository, or inside the installed package, which has a copy.

The example program, its configuration, the templates and profiles of `mpitrain submit` are named
as in the repository, jobs/train_text.py, wherever a command is typed.
"""

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
COPIES = (PACKAGE / "jobs", PACKAGE.parent / "jobs")  # an installation's, a repository's
JOBS = "jobs"


def templates() -> Path | None:
    """Return the folder jobs/ that holds the templates, None if there is none."""
    return next((place for place in (Path(JOBS), *COPIES) if (place / "parts").is_dir()), None)


def find(path: str) -> str | None:
    """Return `path` if it is a file, else that of the copy of a jobs/..., else None."""
    if Path(path).is_file():
        return path
    first, _, rest = path.removeprefix("./").partition("/")
    copies = [str(place / rest) for place in COPIES if first == JOBS and (place / rest).is_file()]
    return copies[0] if copies else None


def how_to_build() -> str:
    """Say what compiles the native part: in a repository, or for an installed package."""
    if (PACKAGE.parent / "native" / "build.py").is_file():
        return "run `make native`"
    return "install mpitrain anew, with pip's --force-reinstall --no-deps"
