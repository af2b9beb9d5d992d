"""Files as editors, Windows and spreadsheets save them mean what the clean file means, or a message
names the line, the value and the remedy."""

import codecs
import json
import os
import re

import pytest

from mpitrain.cli import main
from mpitrain.cli.bench import report
from mpitrain.cli.launcher import exclude, hosts
from mpitrain.cli.perfmodel import profiles
from mpitrain.cli.submit import plan, toml
from mpitrain.collectives import TABLE
from mpitrain.collectives.machine import DEFAULT
from mpitrain.comm import table
from mpitrain.errors import UsageError
from mpitrain.utils import textfile

SAVED = {  # how an editor saves a text
    "byte-order mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "lines of Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "lines of old Macs": lambda text: text.replace("\n", "\r").encode(),
    "empty lines": lambda text: ("\n \n" + text.replace("\n", "\n\n") + "\n\n").encode(),
}
RUN = '# für Köln\nname = "a"\nprogram = ["x.py", "--lr", "0.5"]\n\n[env]\nA = "1"\n'
PROFILE = """# für Köln
name,nbytes,forward,backward
in,1048576,0.0012,0.002
act,0,0.0003,0.0002
out,2097152,0.0023,0.0045
"""
NODES = "# für Köln\nn7\nn[12-15]\n"
MEASURED = table.text(
    {
        "measured": {"when": "today", "where": "in Jena", "how": "by hand"},
        "best": {"all_reduce": [[2, 1, None, next(iter(TABLE["all_reduce"]))]]},
        "machine": {
            "intra": list(DEFAULT.intra),
            "inter": list(DEFAULT.inter),
            "gamma": 0.0,
            "adapters": 1,
        },
    }
)
BASELINE = json.dumps({"rows": [{"nbytes": 8, "name": "auto", "seconds": 1e-6}]}, indent=1)
READERS = {  # what users give us: its text, and who reads it
    "configuration": (RUN, lambda path: plan.made(plan.Run, toml.read(path), "run.toml")),
    "profile": (PROFILE, lambda path: profiles.read(str(path)).layers),
    "nodes to leave out": (NODES, lambda path: exclude.read(str(path))),
    "hosts": ("# für Köln\na slots=2\nb:4\n", lambda path: hosts.read(str(path))),
    "measured table": (MEASURED, table.read),
    "baseline": (BASELINE, report.baseline),
}


@pytest.mark.parametrize("how", SAVED)
@pytest.mark.parametrize("what", READERS)
def test_however_it_was_saved_it_means_the_same(tmp_path, what, how):
    text, read = READERS[what]
    clean, saved = tmp_path / "clean.txt", tmp_path / "saved.txt"
    clean.write_text(text, encoding="utf-8")
    saved.write_bytes(SAVED[how](text))
    assert read(saved) == read(clean)


@pytest.mark.parametrize("what", READERS)
def test_another_encoding_is_refused_with_the_cause_and_the_remedy(tmp_path, what):
    text, read = READERS[what]
    for data, cause in (
        (text.encode("utf-16"), "line 1 has the invalid byte 0xff"),
        (text.encode("ascii", "ignore").decode().encode("utf-16-le"), "line 1 has a NUL byte"),
        ("\n\n# Köln".encode("cp1252"), "line 3 has the invalid byte 0xf6"),
    ):
        (tmp_path / "a.txt").write_bytes(data)
        with pytest.raises(UsageError, match=f"a.txt' is not UTF-8.*{cause}.*save it as UTF-8"):
            read(tmp_path / "a.txt")


@pytest.mark.parametrize("what", READERS)
def test_a_pipe_is_read_but_not_one_without_a_writer_nor_an_endless_file(
    tmp_path, monkeypatch, what
):
    monkeypatch.setattr(textfile, "PIPE_SECONDS", 0)
    text, read = READERS[what]
    (tmp_path / "clean.txt").write_text(text, encoding="utf-8")
    source, sink = os.pipe()
    os.write(sink, text.encode())
    os.close(sink)
    (tmp_path / "pipe.txt").symlink_to(f"/dev/fd/{source}")
    assert read(tmp_path / "pipe.txt") == read(tmp_path / "clean.txt")
    os.close(source)
    os.mkfifo(tmp_path / "fifo.txt")
    with pytest.raises(UsageError, match="has sent nothing for 0 s"):
        read(tmp_path / "fifo.txt")
    (tmp_path / "zeros.txt").symlink_to("/dev/zero")
    with pytest.raises(UsageError, match=r"longer than the limit of \d+ MiB"):
        read(tmp_path / "zeros.txt")


def test_a_command_may_print_no_nodes_to_exclude():
    source, sink = os.pipe()
    os.close(sink)
    assert exclude.read(f"/dev/fd/{source}") == []
    os.close(source)


SUBMIT, STEP = "submit --site local --print", "simulate step --ranks 4 --profile"
SIMULATE, JOB, HEAD = "simulate --table", 'name = "a"\n', "name,nbytes,forward,backward\n"
BEYOND = {  # the command, the file, and the cause
    "deep TOML": (SUBMIT, f"{JOB}program = {'[' * 5000}{']' * 5000}", "write TOML as in"),
    "time": (SUBMIT, f"{JOB}program = []\ntime = '{'9' * 5000}'", "give a minute or more"),
    "long line": (SUBMIT, "x" * 50_000 + "\n", "at line 1"),
    "long TOML": (SUBMIT, "x" * 5_000_000, "limit of 1 MiB"),
    "deep table": (SIMULATE, "[" * 5000 + "]" * 5000, "run `mpitrain tune` again"),
    "number in a table": (
        SIMULATE,
        MEASURED.replace("0.0", "9" * 400),
        "run `mpitrain tune` again",
    ),
    "other JSON": (SIMULATE, json.dumps(["x"] * 50_000), "run `mpitrain tune` again"),
    "rows of a table": (
        SIMULATE,
        MEASURED.replace('"best": {', '"best": {"broadcast": 1,'),
        "rows",
    ),
    "long cell": (STEP, HEAD + "a" * 10**6 + ",4,1,1", "quotes are closed"),
    "number in a cell": (STEP, HEAD + f"a,{'9' * 5000},1,1", "is no number"),
    "many rows": (STEP, HEAD + "a,4,1,1\n" * 100_001, "limit of 100000 rows"),
    "large layer": (STEP, HEAD + "a,4,1,1\nb,1e15,1,1", "check nbytes='1e15' in row 2"),
    "slow layer": (STEP, HEAD + "a,4,1e308,1", "limit of 86400 s"),
}


@pytest.mark.long
@pytest.mark.parametrize("case", BEYOND)
def test_a_file_beyond_a_limit_is_refused_in_one_short_line(tmp_path, capsys, case):
    command, text, cause = BEYOND[case]
    (tmp_path / "file").write_text(text)
    assert main([*command.split(), str(tmp_path / "file")]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert cause in line and len(line) < 700


@pytest.mark.parametrize(
    "line, said",
    [
        ("name = \u201ca\u201d", r"'name = \\u201ca\\u201d'; write TOML"),
        ("name =\u00a0'a'", r"line 2.*name =\\xa0"),
        ("name = 'a'\nmax_requeues = '3'", "max_requeues='3' is not of type int; give a whole"),
    ],
)
def test_a_line_that_toml_does_not_know_is_shown_with_the_remedy(tmp_path, line, said):
    path = tmp_path / "run.toml"
    path.write_text(f"program = ['x.py']\n{line}\n")
    with pytest.raises(UsageError, match=said):
        plan.made(plan.Run, toml.read(path), "run.toml")


def test_a_site_may_write_its_scheduler_in_capitals_and_a_wrong_one_is_named(tmp_path, capsys):
    path = tmp_path / "MINE.TOML"
    for scheduler, code, said in (("SLURM ", 0, "sbatch"), ("slrm", 2, "did you mean 'slurm'")):
        path.write_text(
            f"title = 'a'\nsource = 'b'\ntested = false\nscheduler = '{scheduler}'\n"
            "ranks_per_node = 1\ncpus_per_rank = 1\n"
        )
        assert main(["submit", "jobs/train_text.toml", "--site", str(path), "--dry-run"]) == code
        assert said in "".join(capsys.readouterr())


SHEETS = {  # the profile above as spreadsheets write it
    "semicolons": lambda text: text.replace(",", ";"),
    "tabs": lambda text: text.replace(",", "\t"),
    "whole numbers with a point": lambda text: text.replace("76,", "76.0,"),
    "exponents": lambda text: text.replace("0.0012", "1.2E-3"),
    "decimal commas": lambda text: text.replace(",", ";").replace(".", ","),
    "spaces": lambda text: text.replace(",", " , "),
    "capitals": lambda text: text.replace("nbytes", "NBytes ").replace("name", "Name"),
    "a title": lambda text: text.replace("name,", "My profile,,,\n,,,\nname,"),
    "another column": lambda text: text.replace("ward\n", "ward,Remark\n").replace(
        "0.002\n", "0.002,seen\n"
    ),
    "another order": lambda text: "\n".join(
        ",".join(line.split(",")[::-1]) for line in text.split("\n")
    ),
    "separators at the end": lambda text: text.replace("\n", ",\n") + ",,,,\n",
}


@pytest.mark.parametrize("how", SHEETS)
def test_a_profile_from_a_spreadsheet_is_the_same_profile(tmp_path, how):
    path, clean = tmp_path / "p.csv", tmp_path / "clean.csv"
    path.write_text(SHEETS[how](PROFILE))
    clean.write_text(PROFILE)
    assert path.read_text() != PROFILE
    assert profiles.read(str(path)).layers == profiles.read(str(clean)).layers


@pytest.mark.parametrize(
    "row, said",
    [
        (
            "a,1048576,0,0012,0,0020",
            "row 1, line 2 has 6 cells for 4 columns; if a number has a comma",
        ),
        ("a,,1,1", "row 1, line 2: nbytes='' is no number"),
        ("a,1.5,1,1", "nbytes='1.5': give whole bytes"),
        ("a,4.000,1,1", "nbytes='4.000': give whole bytes"),
        ("a,8,#DIV/0!,1", "forward='#DIV/0!' is no number"),
        ('a,8,"1,234",1', "forward='1,234' is no number; write it with a decimal point"),
        ("a,1.048.576,1,1", "nbytes='1.048.576' is no number"),
        ("a,8,1,2\nb,4,1,3\nGesamt,12,2,5", "row 3, line 4 is the sum of the rows above it"),
    ],
)
def test_a_cell_that_could_mean_something_else_is_refused(tmp_path, row, said):
    path = tmp_path / "p.csv"
    path.write_text(f"name,nbytes,forward,backward\n{row}\n")
    with pytest.raises(UsageError, match=re.escape(said)):
        profiles.read(str(path))


@pytest.mark.parametrize(
    "text",
    [
        "HOSTNAMES\nn7\nn[12-15]\n",
        "n7; n[12-15]",
        " n7 ,\n'n[12-15]'\n",
        "# slow ones\nn7 # seen twice\nn[12-15]",
    ],
)
def test_a_list_of_nodes_may_have_a_heading_notes_and_separators(tmp_path, text):
    path = tmp_path / "exclude"
    path.write_text(text)
    assert exclude.read(str(path)) == ["n7", "n[12-15]"]
    path.write_text(f"Slow nodes of today\n{text}")
    with pytest.raises(UsageError, match="line 1: 'Slow nodes of today' does not name nodes"):
        exclude.read(str(path))
    path.write_text("n7\n2. n8")
    with pytest.raises(UsageError, match="line 2: '2. n8' does not name nodes"):
        exclude.read(str(path))
    assert exclude.read(str(tmp_path / "none")) == []


def test_nodes_without_a_number_may_share_a_line_unless_it_reads_as_a_sentence(tmp_path):
    path = tmp_path / "exclude"
    path.write_text("gpu1 is slow")
    with pytest.raises(UsageError, match="give one name per line"):
        exclude.read(str(path))
    path.write_text("alpha, beta.site, gamma\ngpu1;storage")
    assert exclude.read(str(path)) == ["alpha", "beta.site", "gamma", "gpu1", "storage"]
