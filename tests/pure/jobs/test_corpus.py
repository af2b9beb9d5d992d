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
from corpus import read_bytes, read_text  # noqa: E402

TEXT = "Grüße, “€ 5”\nand a second line\n"
CLEAN = TEXT.encode()


@pytest.mark.parametrize(
    "saved",
    [
        CLEAN,
        codecs.BOM_UTF8 + CLEAN,
        TEXT.encode("utf-16"),
        TEXT.encode("utf-16-be"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-32"),
        CLEAN.replace(b"\n", b"\r\n"),
        CLEAN.replace(b"\n", b"\r"),
    ],
    ids=range(8),
)
def test_a_text_is_the_same_however_it_was_saved(tmp_path, saved):
    (tmp_path / "a.txt").write_bytes(saved)
    assert read_text(str(tmp_path / "a.txt")) == (CLEAN, f"{tmp_path}/a.txt: 1 file read")


def test_a_zero_byte_that_an_export_has_left_makes_no_picture_of_a_text(tmp_path):
    (tmp_path / "a.txt").write_bytes(9 * CLEAN + b"\0")
    assert read_text(str(tmp_path)) == (9 * CLEAN, f"{tmp_path}: 1 file read")


def test_an_older_encoding_is_named_or_told(tmp_path):
    path = tmp_path / "a.txt"
    path.write_bytes(TEXT.encode("cp1252"))
    assert read_text(str(path), "cp1252").text == CLEAN
    text, told = read_text(str(path))
    assert text == TEXT.encode("cp1252")
    assert told.endswith(
        "1 file read; a.txt: in an older encoding than UTF-8, taken byte for "
        "byte: name it with --encoding"
    )
    with pytest.raises(UsageError, match="encoding='ascii': .*a.txt' is in another one.* 0xfc.* 2"):
        read_text(str(path), "ascii")
    with pytest.raises(UsageError, match="encoding='latin': no such|encoding='wrong': no such"):
        read_text(str(path), "wrong")


def test_an_encoding_is_not_forced_on_files_that_have_one(tmp_path):
    (tmp_path / "a").write_bytes(CLEAN)
    (tmp_path / "b").write_bytes(TEXT.encode("cp1252"))
    assert read_text(str(tmp_path), "cp1252").text == CLEAN + b"\n" + CLEAN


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
        "2 no text (paper.pdf, picture.png)",
        "1 no such file or directory (gone)",
        "1 a pipe, which only one can read (pipe)",
        "1 empty (empty)",
    ):
        assert part in told


def test_a_name_in_an_older_encoding_can_be_printed(tmp_path):
    (tmp_path / os.fsdecode(b"gr\xfc\xdfe.txt")).write_bytes(b"a")
    (tmp_path / os.fsdecode(b".gr\xfc\xdfe")).write_bytes(b"b")
    assert read_text(str(tmp_path)).summary.encode().endswith(b"1 left out: 1 hidden (.gr??e)")


def test_a_named_file_is_read_whatever_it_holds(tmp_path):
    (tmp_path / "dna.bin").write_bytes(bytes(range(256)))
    text, told = read_text(str(tmp_path / "dna.bin"))
    assert text == bytes(range(256)) and told.endswith("; dna.bin: no text, taken byte for byte")


@pytest.mark.parametrize(
    "name, said",
    [
        ("missing", "no such file or folder"),
        ("empty", "1 empty"),
        ("bare", "0 files read"),
        ("pipe", "a pipe, which only one can read"),
        ("dangling", "no such file or directory"),
        ("pictures", "1 no text"),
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


def test_byte_for_byte_a_folder_is_every_file_in_it(folder):
    kept = [path for path in sorted(folder.rglob("*")) if path.is_file()]
    assert read_bytes(str(folder)) == b"\n".join(path.read_bytes() for path in kept)
    assert b"ref" in read_bytes(str(folder)) and b"third" not in read_bytes(str(folder))


RUSSIAN, CHINESE = "Утром приносят газету.\n", "早上有人送来今天的报纸。\n"
RECORDS = "".join(json.dumps({"id": 1, "text": line}) + "\r\n" for line in TEXT.splitlines())
POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n"


def read_saved(path, data, *options):
    path.write_bytes(data)
    return read_text(str(path), *options)


@pytest.mark.parametrize("name, encoding", [("a.jsonl", "utf-8-sig"), ("a.json", "utf-16")])
def test_json_lines_gives_its_text_field(tmp_path, name, encoding):
    assert read_saved(tmp_path / name, 2 * f"{RECORDS}\n".encode(encoding)).text == 2 * CLEAN


@pytest.mark.parametrize(
    "text, encodings",
    [
        (RUSSIAN, "utf-16-le utf-16-be utf-32-le cp1251 cp866 iso2022_jp shift_jis"),
        (CHINESE, "utf-16-le utf-16-be gbk utf-7"),
        ("Grüße\n", "cp500 mac_roman"),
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
        (9 * CLEAN + b"\xc3", "cp1252", "line 19.*the rest is UTF-8"),
        (CLEAN + TEXT.encode("cp1252"), "cp1252", "line 3.*the rest is UTF-8"),
        (POINTER, "", "Git LFS pointer"),
        (200 * CLEAN + TEXT.encode("utf-16"), "", f"UTF-16 follows .* {200 * len(CLEAN)};"),
        (CLEAN + RUSSIAN.encode("utf-16-le"), "", f"UTF-16 follows .* {len(CLEAN)};"),
        (TEXT.encode("utf-16") + CLEAN, "", "UTF-8 follows utf-16"),
        (TEXT.encode("utf-16")[:-1], "", "damaged: .* offset 62"),
        (RUSSIAN.encode("utf-16-be"), "utf-16-le", "byte order"),
    ],
    ids=range(11),
)
def test_a_file_that_would_be_garbled_is_refused_with_the_cause(tmp_path, data, encoding, said):
    with pytest.raises(UsageError, match=f"a.txt.*{said}"):
        read_saved(tmp_path / "a.txt", data, encoding)


def test_a_few_bad_bytes_are_located_and_not_blamed_on_the_encoding(tmp_path):
    text, told = read_saved(tmp_path / "a.txt", CLEAN + b"caf\xe9")
    assert text == CLEAN + b"caf\xe9" and "line 3" in told and "--encoding" not in told
    with pytest.raises(UsageError, match="a.txt.*line 3"):
        read_text(str(tmp_path), strict=True)


def test_a_folder_is_read_without_pointers_and_records_that_have_no_text(tmp_path):
    for name, data in {"a": CLEAN, "b": POINTER, "metrics.jsonl": b'{"loss": 1}'}.items():
        (tmp_path / name).write_bytes(data)
    text, told = read_text(str(tmp_path))
    assert text == CLEAN and "2 left out: 1 Git LFS pointer" in told and "['loss']" in told


@pytest.mark.long
@pytest.mark.parametrize("index", [b'{"year": 1901}\n', b'{"text": "a"}\nrefused today\n'])
def test_the_example_resumes_with_the_text_of_release_897b5fa(tmp_path, index):
    from train_text import digest, text_of

    (data := tmp_path / "data").mkdir()
    (data / "book.txt").write_bytes(b"caf\xe9\r\n" * 40)
    (data / "cover.png").write_bytes(b"\x89PNG\0\0")
    (data / "index.jsonl").write_bytes(index)
    old, checkpoints = "café\n".encode() * 40 + b"\n" + index, mt.Checkpoints(tmp_path / "run")
    checkpoints.save(1, extra={"text": digest(old)})
    args = Namespace(data=str(data), encoding="cp1252", out="run", fresh=False, context=4, batch=1)
    assert text_of(checkpoints, None, args, Alone())[0] == old
