"""MkDocs hooks that add generated pages and those outside docs/, so that each exists only once."""

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
EXTERNAL_PAGES = {
    "index.md": DOCS.parent / "README.md",
    "jobs.md": DOCS.parent / "jobs" / "README.md",
    "contributing.md": DOCS.parent / "CONTRIBUTING.md",
    "changelog.md": DOCS.parent / "CHANGELOG.md",
}
EXAMPLE_PAGES = {
    f"examples/{path.name}.md": path
    for path in sorted((DOCS.parent / "jobs" / "examples").iterdir())
    if path.suffix in (".py", ".yaml")
}
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def render_example(path: Path) -> str:
    """Return a page that shows a file, with links to the other example files that it names."""
    source = path.read_text()
    links = ["[all examples](../examples.md)"]
    for other in EXAMPLE_PAGES.values():
        if other != path and re.search(rf"\b{re.escape(other.name)}\b", source):
            links.append(f"[{other.name}]({other.name}.md)")
    code = f'```{path.suffix[1:]} title="jobs/examples/{path.name}"\n{source}```'
    return f"# {path.name}\n\n{code}\n\nSee also: {', '.join(links)}.\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the external pages, one for each example file, and the page of `mpitrain draw --docs`."""
    for name, path in EXTERNAL_PAGES.items():
        files.append(File.generated(config, name, abs_src_path=str(path)))
    for name, path in EXAMPLE_PAGES.items():
        page = render_example(path)
        file = File.generated(config, name, content=page, inclusion=InclusionLevel.NOT_IN_NAV)
        files.append(file)
    # In a process of its own, so that `mkdocs serve` sees changed sources.
    program = "from mpitrain.cli.describe.page import page; print(page())"
    page = subprocess.check_output([sys.executable, "-c", program], cwd=DOCS.parent, text=True)
    files.append(File.generated(config, "algorithms.md", content=page))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Give api.md the full docstrings, and translate links from the repository to the site."""
    if page.file.src_uri in EXAMPLE_PAGES:  # its code may look like a link
        return markdown
    if page.file.src_uri == "api.md":
        api = runpy.run_path(str(DOCS / "api.py"))
        markdown = api["render"](api["directive"])
    folder = EXTERNAL_PAGES.get(page.file.src_uri, DOCS / page.file.src_uri).parent
    site_names = {path: name for name, path in (EXTERNAL_PAGES | EXAMPLE_PAGES).items()}
    site_names[DOCS.parent / "jobs" / "examples"] = "examples.md"
    site_folder = (DOCS / page.file.src_uri).parent

    def translate(link: re.Match[str]) -> str:
        target = (folder / link[0]).resolve()
        return os.path.relpath(DOCS / site_names.get(target, target), site_folder)

    return RELATIVE_LINK.sub(translate, markdown)
