"""What `--data` reads: texts as people save them, folders as they are, and nothing in silence."""

import codecs
import json
import os
import sys
from argparse import Namespace
from pathlib import Path

import pytest

from mpitrain.comm.alone import Alone
from mpitrain.errors import UsageError

sys.path.insert(0, str(Path(__file__).parents[3] / "jobs"))

import mpitrain as mt
from corpus import read_text  # noqa: E402
from stored_text import find_text
from text import digest

TEXT = "Grüße, “€ 5”\nand a second line\n"
CLEAN = TEXT.encode()


@pytest.mark.parametrize(
    "saved",
    [CLEAN, codecs.BOM_UTF8 + CLEAN, CLEAN.replace(b"\n", b"\r\n"), CLEAN.replace(b"\n", b"\r")],
    ids=range(4),
)
def test_a_text_is_the_same_however_it_was_saved(tmp_path, saved):
    (tmp_path / "a.txt").write_bytes(saved)
    assert read_text(str(tmp_path / "a.txt")) == (CLEAN, f"{tmp_path}/a.txt: 1 file read")


def test_a_text_in_a_folder_is_not_skipped_for_its_encoding(tmp_path):
    (tmp_path / "a.txt").write_bytes(CLEAN)
    (tmp_path / "b.TXT").write_bytes(TEXT.encode("cp1252"))
    with pytest.raises(UsageError, match="b.TXT' is not text in UTF-8: line 1.*--encoding cp1252"):
        read_text(str(tmp_path))


@pytest.fixture
def folder(tmp_path):
    """A folder as people have them, with two files of text in it, and one behind a link."""
    top, elsewhere = tmp_path / "top", tmp_path / "elsewhere"
    for made in (top / "a", top / ".git", top / "locked", elsewhere):
        made.mkdir(parents=True)
    (top / "a" / "z.txt").write_bytes(b"first")
    (top / "b.txt").write_bytes(b"second")
    (elsewhere / "c.txt").write_bytes(b"third")
    (top / "linked").symlink_to(elsewhere)
    (top / ".git" / "HEAD").write_bytes(b"ref")
    (top / "picture.png").write_bytes(b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR")
    (top / "paper.pdf").write_bytes(b"%PDF-1.4\n" + bytes(range(1, 256)) * 9)
    (top / "empty").write_bytes(b"")
    (top / "a" / "back").symlink_to(top)
    (top / "gone").symlink_to(tmp_path / "nowhere")
    os.mkfifo(top / "pipe")
    return top


def test_of_a_folder_every_text_is_read_and_the_rest_is_told(folder, monkeypatch):
    scandir = os.scandir

    def refuse(path):
        if str(path).endswith("locked"):
            raise PermissionError(13, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)
    text, told = read_text(str(folder))
    assert text == b"first\nsecond\nthird"
    assert told.startswith(f"{folder}: 3 files read, 8 left out: ")
    for part in (
        "1 hidden (.git)",
        "1 linked twice (back)",
        "1 permission denied (locked)",
        "2 not text in UTF-8 (paper.pdf, picture.png)",
        "picture.png: if that is text, save it as UTF-8",
        "1 no such file or directory (gone)",
        "1 a pipe, which only one can read (pipe)",
        "1 empty (empty)",
    ):
        assert part in told


def test_a_name_in_an_older_encoding_can_be_printed(tmp_path):
    (tmp_path / os.fsdecode(b"gr\xfc\xdfe.txt")).write_bytes(b"a")
    (tmp_path / os.fsdecode(b".gr\xfc\xdfe")).write_bytes(b"b")
    assert read_text(str(tmp_path)).summary.encode().endswith(b"1 left out: 1 hidden (.gr??e)")


def test_a_named_file_must_be_text_whatever_its_suffix(tmp_path):
    with pytest.raises(UsageError, match="dna.bin' is not text"):
        read_saved(tmp_path / "dna.bin", bytes(range(256)))


@pytest.mark.parametrize(
    "name, said",
    [
        ("missing", "no such file or folder"),
        ("empty", "1 empty"),
        ("bare", "0 files read"),
        ("pipe", "a pipe, which only one can read"),
        ("dangling", "no such file or directory"),
        ("pictures", "1 not text"),
    ],
)
def test_data_that_cannot_be_read_is_refused_by_name(tmp_path, name, said):
    (tmp_path / "empty").write_bytes(b"")
    (tmp_path / "bare").mkdir()
    (tmp_path / "pictures").mkdir()
    (tmp_path / "pictures" / "a.png").write_bytes(b"\x89PNG\0\0")
    (tmp_path / "dangling").symlink_to(tmp_path / "missing")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match=f"{name}.*{said}") as refusal:
        read_text(str(tmp_path / name))
    assert "\n" not in str(refusal.value)


def test_a_run_on_every_byte_of_a_folder_finds_its_text(folder):
    kept = [path for path in sorted(folder.rglob("*")) if path.is_file()]
    old = b"\n".join(path.read_bytes() for path in kept)
    assert b"ref" in old and b"third" not in old
    assert find_text(str(folder), "", digest(old)).text == old


RUSSIAN, CHINESE = "Утром приносят газету.\n", "早上有人送来今天的报纸。\n"
RECORDS = "".join(json.dumps({"id": 1, "text": line}) + "\r\n" for line in TEXT.splitlines())
POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n"


def read_saved(path, data, *options):
    path.write_bytes(data)
    return read_text(str(path), *options)


@pytest.mark.parametrize("name, encoding", [("a.jsonl", "utf-8-sig"), ("a.json", "utf-8")])
def test_json_lines_gives_its_text_field(tmp_path, name, encoding):
    assert read_saved(tmp_path / name, 2 * f"{RECORDS}\n".encode(encoding)).text == 2 * CLEAN


@pytest.mark.parametrize(
    "text, encodings",
    [
        (RUSSIAN, "utf-16-le utf-16-be utf-32-le cp1251 cp866 iso2022_jp shift_jis"),
        (CHINESE, "utf-16-le utf-16-be gbk utf-7"),
        ("Grüße\n", "cp500 mac_roman cp1252 utf-16 utf-8"),
    ],
    ids=range(3),
)
def test_a_named_encoding_is_obeyed(tmp_path, text, encodings):
    for encoding in encodings.split():
        assert read_saved(tmp_path / "a", text.encode(encoding), encoding).text == text.encode()


@pytest.mark.parametrize(
    "data, encoding, said",
    [
        (RECORDS.encode()[:-9], "", "line 2 is not JSON Lines"),
        (RECORDS.encode() + b'{"text": null}', "", "no string 'text' .* line 3"),
        (2 * b'{"prompt": "a"}\n', "", "no string 'text' .*'prompt'"),
        (POINTER, "", "Git LFS pointer"),
        (CLEAN + b"caf\xe9", "", "line 3 has the invalid byte 0xe9; save it as UTF-8"),
        (TEXT.encode("utf-16"), "", "line 1 has the invalid byte 0xff; .* utf-16"),
        (RUSSIAN.encode("utf-16-le"), "", "line 1 has a NUL byte, as in UTF-16"),
        (RUSSIAN.encode("utf-16-be"), "utf-16", "is not text in utf-16"),
        (TEXT.encode("cp1252"), "ascii", "is not text in ascii: .* 0xfc"),
        (CLEAN, "latin-1", "it is UTF-8, which --encoding='latin-1' would garble"),
        (b"plain text.\n", "utf-16-le", "it is UTF-8, which"),
    ],
    ids=range(11),
)
def test_a_file_that_would_be_garbled_is_refused_with_the_cause(tmp_path, data, encoding, said):
    with pytest.raises(UsageError, match=f"a.txt.*{said}"):
        read_saved(tmp_path / "a.txt", data, encoding)


def test_an_unknown_encoding_is_refused(tmp_path):
    with pytest.raises(UsageError, match="encoding='wrong': no such encoding"):
        read_saved(tmp_path / "a.txt", CLEAN, "wrong")


def test_a_folder_is_read_without_pointers_and_records_that_have_no_text(tmp_path):
    for name, data in {"a": CLEAN, "b": POINTER, "metrics.jsonl": b'{"loss": 1}'}.items():
        (tmp_path / name).write_bytes(data)
    text, told = read_text(str(tmp_path))
    assert text == CLEAN and "2 left out: 1 Git LFS pointer" in told and "['loss']" in told


@pytest.mark.parametrize("encoding", ["", "cp1252"])
def test_a_run_of_release_0_5_finds_the_text_whose_encodings_it_guessed(tmp_path, encoding):
    files = {
        "a.txt": TEXT.encode("utf-16"),
        "b.txt": TEXT.encode("utf-16-be"),
        "c.jsonl": RECORDS.encode("utf-32"),
        "d.txt": 9 * CLEAN + b"\0",
        "e.txt": TEXT.encode("cp1252"),
        "f.png": b"\x89PNG\0\0",
        "g.txt": POINTER,
    }
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    old = b"\n".join([CLEAN, CLEAN, CLEAN, 9 * CLEAN, CLEAN if encoding else files["e.txt"]])
    assert find_text(str(tmp_path), encoding, digest(old)).text == old
    assert find_text(str(tmp_path), encoding, digest(old + b".")) is None


@pytest.mark.long
@pytest.mark.parametrize("index", [b'{"year": 1901}\n', b'{"text": "a"}\nrefused today\n'])
def test_the_example_resumes_with_the_text_of_release_897b5fa(tmp_path, index):
    from train_text import text_of

    (data := tmp_path / "data").mkdir()
    (data / "book.txt").write_bytes(b"caf\xe9\r\n" * 40)
    (data / "cover.png").write_bytes(b"\x89PNG\0\0")
    (data / "index.jsonl").write_bytes(index)
    old, checkpoints = "café\n".encode() * 40 + b"\n" + index, mt.Checkpoints(tmp_path / "run")
    checkpoints.save(1, extra={"text": digest(old)})
    args = Namespace(data=str(data), encoding="cp1252", out="run", fresh=False, context=4, batch=1)
    assert text_of(checkpoints, None, args, Alone())[0] == old
