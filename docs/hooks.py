"""MkDocs hooks that add generated pages and those outside docs/, so that each exists only once."""

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
EXTERNAL_PAGES = {
    "overview.md": DOCS.parent / "README.md",
    "jobs.md": DOCS.parent / "jobs" / "README.md",
    "contributing.md": DOCS.parent / "CONTRIBUTING.md",
    "changelog.md": DOCS.parent / "CHANGELOG.md",
}
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the external pages, and the page of `mpitrain draw --docs`."""
    for name, path in EXTERNAL_PAGES.items():
        files.append(File.generated(config, name, abs_src_path=str(path)))
    # In a process of its own, so that `mkdocs serve` sees changed sources.
    program = "from mpitrain.cli.describe.page import page; print(page())"
    page = subprocess.check_output([sys.executable, "-c", program], cwd=DOCS.parent, text=True)
    files.append(File.generated(config, "collectives.md", content=page))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Give api.md the full docstrings, and translate links from the repository to the site."""
    if page.file.src_uri == "api.md":
        api = runpy.run_path(str(DOCS / "api.py"))
        markdown = api["render"](api["directive"])
    folder = EXTERNAL_PAGES.get(page.file.src_uri, DOCS / page.file.src_uri).parent
    site_names = {path: name for name, path in EXTERNAL_PAGES.items()}

    def translate(link: re.Match[str]) -> str:
        target = (folder / link[0]).resolve()
        return site_names.get(target) or os.path.relpath(target, DOCS)

    return RELATIVE_LINK.sub(translate, markdown)
