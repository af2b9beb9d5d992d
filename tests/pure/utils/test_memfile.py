"""Files in memory, also where Python was built for an old C library, as conda-forge's is."""

import ast
import mmap
import os
from pathlib import Path

import pytest

from mpitrain.utils import memfile

PACKAGE = Path(__file__).resolve().parents[3] / "mpitrain"
# what such a Python lacks of os and signal, whatever C library runs
MISSING = {"copy_file_range", "memfd_create", "pidfd_open", "pidfd_send_signal", "setns"}


def test_a_file_holds_what_was_mapped_and_ends_with_an_exec():
    file = memfile.create("bytes")
    try:
        os.truncate(file, 5)
        with mmap.mmap(file, 5) as mapped:
            mapped[:] = b"bytes"
        assert os.pread(file, 9, 0) == b"bytes"
        assert not os.get_inheritable(file)
    finally:
        os.close(file)


@pytest.mark.long
def test_nothing_is_used_that_such_a_python_lacks():
    assert [
        (path.name, node.lineno)
        for path in PACKAGE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and node.attr in MISSING
        and isinstance(node.value, ast.Name)
        and node.value.id in ("os", "signal")
    ] == []
