"""MkDocs hooks that add the pages outside docs/ to the site, so that each exists only once."""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
EXTERNAL_PAGES = {
    "overview.md": DOCS.parent / "README.md",
    "jobs.md": DOCS.parent / "jobs" / "README.md",
    "contributing.md": DOCS.parent / "CONTRIBUTING.md",
}
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the external pages."""
    for name, path in EXTERNAL_PAGES.items():
        files.append(File.generated(config, name, abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Translate a page's links from paths in the repository to paths in the site."""
    folder = EXTERNAL_PAGES.get(page.file.src_uri, DOCS / page.file.src_uri).parent
    site_names = {path: name for name, path in EXTERNAL_PAGES.items()}

    def translate(link: re.Match[str]) -> str:
        target = (folder / link[0]).resolve()
        return site_names.get(target) or os.path.relpath(target, DOCS)

    return RELATIVE_LINK.sub(translate, markdown)
