"""What the pages name is there: links, commands, make's targets. The index names every page."""

import contextlib
import itertools
import re
import runpy

import pytest
from pages import DOCS, PAGES, ROOT, apply_diff, blocks, shows

from mpitrain import cli
from mpitrain.cli import COMMANDS


def links(page):
    """Return the (path, anchor) of each link of a page to another file or place."""
    text = re.sub("```.*?```", "", page.read_text(), flags=re.DOTALL)
    found = re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", text)
    return [((page.parent / path).resolve() if path else page, anchor) for path, anchor in found]


def anchors(page):
    """Return what the headings of a page are called in links, as GitHub makes it."""
    return {
        re.sub(r"[^\w\- ]", "", title.lower()).strip().replace(" ", "-")
        for title in re.findall("^#+ (.*)$", page.read_text(), re.MULTILINE)
    }


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_the_links_of_a_page_lead_somewhere(page):
    for target, anchor in links(page):
        assert target.exists(), target
        assert not anchor or anchor in anchors(target), f"{target.name}#{anchor}"


def commands_of(page, program):
    """Return the arguments of each call of `program` in a page's shell blocks and inline code."""
    prose = re.sub("```.*?```", "", page.read_text(), flags=re.DOTALL).replace("\\\n", "")
    lines = re.findall("`([^`]+)`", prose) + re.findall("(?m)^    (.*)", prose)
    for block in blocks(page):
        if block.language == "console":
            lines += [command.replace("\\\n", "") for command, _ in block.commands()]
        elif block.language in ("sh", "bash"):
            lines += block.text.replace("\\\n", "").splitlines()
    call = re.compile(rf"\s*(?:\w+=\S* )*{program}\s+([a-z][^|#;&>]*)")
    return [found[1].split() for found in map(call.match, lines) if found]


def help_of(words, capsys):
    with contextlib.suppress(SystemExit):
        cli.main([*words, "-h"])
    return capsys.readouterr().out


@pytest.mark.long
def test_the_options_of_the_commands_in_the_pages_exist(capsys):
    unknown = []
    for page in PAGES:
        for command, *words in commands_of(page, "mpitrain"):
            subcommand = list(filter(re.compile("[a-z_]+").fullmatch, words[:1]))
            text = help_of([command], capsys) + help_of([command, *subcommand], capsys)
            own = itertools.takewhile(lambda word: not re.fullmatch(r"-m|--|.*\.py", word), words)
            names = [word.partition("=")[0] for word in own if re.match("--?[a-zA-Z]", word)]
            names += subcommand if command in ("jobs", "ckpt", "bench") else []
            known = re.findall(r"[\w-]+", text)
            unknown += [(page.name, command, name) for name in names if name not in known]
    assert not unknown


def test_a_test_follows_every_page_that_shows_a_prompt():
    tests = "".join(path.read_text() for path in ROOT.glob("tests/system/test_*.py"))
    followed = {(DOCS / name).resolve() for name in re.findall(r'\.follow\("(.*?)"', tests)}
    assert {page for page in PAGES if blocks(page, "console")} == followed


@pytest.mark.parametrize(
    ("printed", "is_shown"),
    [
        ("step 20: loss 0.250\nin 3 s\ndone", True),
        ("step  20: loss 0.252 done", True),
        ("step 21: loss 0.250 done", False),
        ("step 20: loss 0.260 done", False),
        ("step 20: loss nan done", False),
        ("step 20: error 0.250 done", False),
        ("step 20: loss 0.250 done\nwarning", False),
    ],
)
def test_an_output_that_differs_from_the_page_is_found(printed, is_shown):
    assert shows("step 20: loss 0.250\n...\ndone\n", printed) == is_shown


def test_a_diff_that_does_not_fit_its_file_is_found():
    source = "# a.py\nx = 1\ny = 2\n"
    assert apply_diff(source, " # a.py\n x = 1\n-y = 2\n+y = 3\n") == "# a.py\nx = 1\ny = 3\n"
    with pytest.raises(AssertionError, match="must occur once"):
        apply_diff(source, " # a.py\n x = 2\n+y = 3\n")


def test_the_commands_and_targets_of_the_pages_exist():
    commands = {words[0] for page in PAGES for words in commands_of(page, "mpitrain")}
    targets = {words[0] for page in PAGES for words in commands_of(page, "make")}
    assert {"launch", "tune"} <= commands <= set(COMMANDS)
    rules = re.findall("^([a-z][a-z0-9 -]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {"run", "soak"} <= targets <= set(" ".join(rules).split())


def test_the_command_reference_lists_every_command():
    page = (ROOT / "docs" / "commands.md").read_text()
    assert set(re.findall(r"^\| `mpitrain (\w+)`", page, re.MULTILINE)) == set(COMMANDS)


def test_the_table_of_combinations_follows_the_traits():
    generator = runpy.run_path(str(ROOT / "docs" / "combinations.py"))
    assert generator["PAGE"].read_text() == generator["render"](), "run docs/combinations.py"


def test_the_readme_leads_to_the_index_and_the_index_to_every_page():
    index = ROOT / "docs" / "contents.md"
    assert index in {target for target, _ in links(ROOT / "README.md")}
    assert set(PAGES) - {index} <= {target for target, _ in links(index)}


def test_every_source_file_begins_by_saying_what_it_is_for():
    docstring = re.compile(r'(?:#.*\n|\n)*"""\s*[^\s"]')
    comment = re.compile(r"/\* \S")
    files = [
        path
        for folder in ("mpitrain", "native", "jobs", "tests")
        for path in (ROOT / folder).rglob("*.*")
        if path.suffix in (".py", ".c", ".h", ".cu")
    ]
    assert ROOT / "native" / "run.h" in files
    assert [
        path
        for path in files
        if not (docstring if path.suffix == ".py" else comment).match(path.read_text())
    ] == []
