"""Finds the files of jobs/: in the working directory, the installed package or the repository."""

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
COPIES = (PACKAGE / "jobs", PACKAGE.parent / "jobs")  # installed, or in a checkout
JOBS = "jobs"


def templates() -> Path | None:
    """Return the jobs/ folder that holds the templates of `mpitrain submit`, or None."""
    return next((folder for folder in (Path(JOBS), *COPIES) if (folder / "parts").is_dir()), None)


def example_folder() -> Path | None:
    """Return the packaged jobs/ folder that holds the example job, or None."""
    return next((folder for folder in COPIES if (folder / "train_text.py").is_file()), None)


def find(path: str) -> str | None:
    """Return `path` if it is a file, else the packaged copy of a path in jobs/, else None."""
    if Path(path).is_file():
        return path
    first, _, rest = path.removeprefix("./").partition("/")
    copies = [folder / rest for folder in COPIES if first == JOBS]
    return next((str(copy) for copy in copies if copy.is_file()), None)


def how_to_build() -> str:
    """Return the instruction for compiling the native library."""
    if (PACKAGE.parent / "native" / "build.py").is_file():
        return "run `make native`"
    return "reinstall mpitrain with pip's --force-reinstall --no-deps"
