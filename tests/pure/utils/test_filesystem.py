"""Small shared files are replaced whole, and the type of a mount is found."""

import errno
import os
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


def test_a_file_replaced_during_a_read_is_opened_again(tmp_path):
    (tmp_path / "file").write_bytes(b"new")
    results = [OSError(errno.ESTALE, ""), os.open(tmp_path / "file", os.O_RDONLY)]
    with mock.patch.object(filesystem, "open_regular", side_effect=results):
        assert filesystem.read_file(tmp_path / "file") == b"new"


@pytest.mark.parametrize("mode", ["r", "w", "a"])
def test_links_and_fifos_are_not_opened_but_linked_directories_are(tmp_path, mode):
    (tmp_path / "notes").write_text("mine")
    (tmp_path / "link").symlink_to("notes")
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "scratch").symlink_to(".")
    os.mkfifo(tmp_path / "fifo")
    for name in ("link", "dangling", "fifo"):
        with pytest.raises(PermissionError, match=f"not a regular file; remove it.*{name}"):
            open(tmp_path / name, mode, opener=filesystem.open_regular)
    assert (tmp_path / "notes").read_text() == "mine" and not (tmp_path / "missing").exists()
    open(tmp_path / "scratch" / "notes", mode, opener=filesystem.open_regular).close()
    assert (tmp_path / "notes").read_text() == ("" if mode == "w" else "mine")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_a_foreign_file_is_refused_only_in_a_sticky_directory(tmp_path):
    (tmp_path / "log").write_text("theirs")
    os.chown(tmp_path / "log", 4321, -1)
    assert filesystem.read_file(tmp_path / "log") == b"theirs"
    tmp_path.chmod(0o1777)
    with pytest.raises(PermissionError, match=r"another user \(uid 4321\)"):
        open(tmp_path / "log", "w", opener=filesystem.open_regular)
    assert (tmp_path / "log").read_text() == "theirs"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_own_files_are_accepted_where_nfs_stores_another_id(tmp_path, monkeypatch):
    os.chown(tmp_path, 4321, -1)
    tmp_path.chmod(0o1777)
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    open(tmp_path / "log", "w", opener=filesystem.open_regular).close()
    assert filesystem.read_file(tmp_path / "log") == b"" and os.listdir(tmp_path) == ["log"]


def test_publishing_a_status_page_does_not_change_what_a_reader_has_open(tmp_path):
    status.publish_page(tmp_path / "page", {"step": 1})
    with open(tmp_path / "page", "rb") as reader:
        status.publish_page(tmp_path / "page", {"step": 2})
        assert reader.read().endswith(b'{"step": 1}')
    assert status.read_page(tmp_path / "page") == {"step": 2}
