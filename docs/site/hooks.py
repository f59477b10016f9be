"""MkDocs hooks that copy files from outside `docs/` into the site, so the same links work there and in a clone.

A file such as `CHANGELOG.md` or a result file appears under `project/` if a page links to it.
"""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
_LINK = re.compile(r"""(?:(?<=\]\()|(?<=<img src="))(?!\w+:)[^)\s#"]+""")
"""The path of a relative link or picture, without its anchor."""


def _in_site(path: Path) -> Path:
    return path.relative_to(DOCS) if path.is_relative_to(DOCS) else "project" / path.relative_to(ROOT)


def _target(page: Path, link: str) -> Path | None:
    """None unless the link names a file of the repository. MkDocs then reports the link."""
    path = (page.parent / link).resolve()
    return path if path.is_file() and path.is_relative_to(ROOT) else None


def on_files(files: Files, config: MkDocsConfig) -> Files:
    found = [*DOCS.rglob("*.md"), *(ROOT / f"{name}.md" for name in ("CHANGELOG", "CONTRIBUTING", "SECURITY"))]
    for path in found:  # grows, because a page from outside has links of its own
        if path.suffix == ".md":
            targets = {_target(path, link) for link in _LINK.findall(path.read_text(encoding="utf-8"))}
            found += [target for target in targets if target and target not in found]
        if not path.is_relative_to(DOCS):
            files.append(File.generated(config, _in_site(path).as_posix(), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    source = Path(page.file.abs_src_path).resolve()

    def moved(link: re.Match[str]) -> str:
        target = _target(source, link[0])
        return os.path.relpath(_in_site(target), _in_site(source).parent) if target else link[0]

    return _LINK.sub(moved, markdown)
