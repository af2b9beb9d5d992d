"""A venv that is quick to stage: it has one module and one script, and borrows all others."""

import sys
import sysconfig
import venv
from pathlib import Path

PACKAGES = Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)


def create(folder):
    """Create the venv; return its Python."""
    venv.create(folder, symlinks=True)
    python, script = folder / "bin" / "python", folder / "bin" / "where"
    borrowed = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
    (folder / PACKAGES / "borrowed.pth").write_text(borrowed)
    (folder / PACKAGES / "marker.py").write_text("VALUE = 1\n")
    for library in Path(sys.prefix, "lib").iterdir():  # where mpi4py looks for an MPI wheel
        if not (folder / "lib" / library.name).exists():
            (folder / "lib" / library.name).symlink_to(library)
    script.write_text(f"#!{python}\nimport marker\nprint(marker.VALUE, marker.__file__)\n")
    script.chmod(0o755)
    return python
