"""Identifies the MPI library that this process has loaded. MPI need not be initialized."""

import re
from pathlib import Path

# A line of /proc/self/maps. The path may hold spaces.
MAPPED = r" (/.*/libmpi(?:ch)?(?:_abi|_cray|_gnu|_intel|_nvidia)?[_\d]*\.so[^/\s]*)"


def loaded_paths() -> list[str]:
    """Return the files of all MPI libraries in this process."""
    try:
        mapped = Path("/proc/self/maps").read_text()
    except OSError:
        return []
    return list(dict.fromkeys(re.findall(MAPPED, mapped)))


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
