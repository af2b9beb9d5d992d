"""docs/api.md: it is made from the docstrings, which explain every argument."""

import ast
import re
import runpy
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def test_the_page_is_what_signatures_and_docstrings_say():
    """If not: `python docs/api.py --write`."""
    assert (DOCS / "api.md").read_text() == runpy.run_path(str(DOCS / "api.py"))["page"]()


def unexplained(page):
    """Return the calls in `page` whose text, and that of the class, leaves out an argument."""
    found = []
    for section in page.split("\n## ")[1:]:
        opening = re.sub("```.*?```", "", section.partition("\n### ")[0], flags=re.DOTALL)
        for part in section.split("\n### "):
            for call, text in re.findall("```python\n(.*?)\n```\n(.*)", part, re.DOTALL):
                made = ast.parse(call, mode="eval").body
                names = [getattr(arg, "value", arg).id for arg in made.args]
                names += [arg.arg or arg.value.id for arg in made.keywords]
                if not text.strip() or not all(re.search(rf"\b{name}\b", text + opening)
                                               for name in names):
                    found.append(call)
    return found


def test_every_argument_is_explained():
    page = (DOCS / "api.md").read_text()
    assert page.count("```python") > 40 and not unexplained(page)


def test_an_argument_that_is_not_explained_is_found():
    made, called = "```python\nC(a)\n```\n\na: one.", "```python\nc.f(a, b=1)\n```\n\n"
    assert unexplained(f"\n## C\n\n{made}\n\n### C.f\n\n{called}Do b.") == []
    assert unexplained(f"\n## C\n\n{made}\n\n### C.f\n\n{called}Do it.") == ["c.f(a, b=1)"]
