"""Identifies the MPI library that this process has loaded. MPI need not be initialized."""

import re
from pathlib import Path

# Libraries that come with an MPI: Cray's for GPUs, Open MPI's language bindings, Intel's add-ons.
COMPANIONS = "gtl|cxx|mpifh|usempi|java|ilp64|shm_heap"
# A line of /proc/self/maps. The path may hold spaces. Cray's suffix names the compiler.
MAPPED = rf" (/.*/libmpi(?:ch)?(?!\w*_(?:{COMPANIONS}))(?:_\w+|\d*)\.so[^/\s]*)"


def loaded_paths() -> list[str]:
    """Return the files of all MPI libraries in this process."""
    return list(dict.fromkeys(re.findall(MAPPED, _read_maps())))


def is_loaded_without_gtl() -> bool:
    """Return whether this process has an MPI library, but not GTL, Cray's library for GPUs."""
    return bool(loaded_paths()) and "/libmpi_gtl_" not in _read_maps()


def _read_maps() -> str:
    try:
        return Path("/proc/self/maps").read_text(errors="surrogateescape")
    except OSError:
        return ""


def loaded_path() -> str:
    """Return the path of the library's file, or "" if it is unknown."""
    return next(iter(loaded_paths()), "")


def is_from_wheel(path: str, distribution: str) -> bool:
    """Return whether pip installed the library at `path` as part of `distribution`."""
    from importlib import metadata

    try:
        files = metadata.files(distribution) or []
    except metadata.PackageNotFoundError:
        return False
    library = Path(path)
    return any(f.name == library.name and Path(f.locate()).resolve() == library for f in files)
