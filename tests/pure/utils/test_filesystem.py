"""Small shared files are replaced whole, and the type of a mount is found."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from mpitrain.executors.watchdog import status
from mpitrain.utils import filesystem


def test_the_mount_type_is_that_of_a_links_target(tmp_path):
    (tmp_path / "a link").symlink_to("/proc")
    assert filesystem.mount_type(tmp_path / "a link") == "proc"
    assert filesystem.mount_type(tmp_path / "missing") == "unknown"


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    filesystem.replace_file(tmp_path / "file", b"old")
    monkeypatch.setattr(os, "fsync", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(OSError, match="full"):
        filesystem.replace_file(tmp_path / "file", b"new", durable=True)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


def test_a_file_replaced_during_a_read_is_opened_again():
    with mock.patch.object(Path, "read_bytes", side_effect=[OSError(errno.ESTALE, ""), b"new"]):
        assert filesystem.read_file("file") == b"new"


def test_publishing_a_status_page_does_not_change_what_a_reader_has_open(tmp_path):
    status.publish_page(tmp_path / "page", {"step": 1})
    with open(tmp_path / "page", "rb") as reader:
        status.publish_page(tmp_path / "page", {"step": 2})
        assert reader.read().endswith(b'{"step": 1}')
    assert status.read_page(tmp_path / "page") == {"step": 2}
