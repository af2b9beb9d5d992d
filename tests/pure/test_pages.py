"""What the pages name is there: links, commands, make's targets. The index names every page."""

import re
import runpy
from pathlib import Path

import pytest

from mpitrain.cli import COMMANDS

ROOT = Path(__file__).resolve().parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), ROOT / "jobs" / "README.md", *sorted(ROOT.glob("docs/*.md"))]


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


def test_the_commands_and_targets_of_the_pages_exist():
    text = "\n".join(page.read_text() for page in PAGES)
    commands = set(re.findall(r"(?:^    |`)mpitrain ([a-z]+)", text, re.MULTILINE))
    targets = set(re.findall(r"(?:^    |`)make ([a-z][a-z0-9-]*)", text, re.MULTILINE))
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
    index = ROOT / "docs" / "index.md"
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
