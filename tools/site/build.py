#!/usr/bin/env python3
"""Builds the manual as a site with mdBook: build.py MDBOOK FOLDER. `make docs` runs this.

The pages are those of docs/SUMMARY.md. Some are outside of docs/, so they are copied to one folder with the repository's
layout. A link to source code leads to SOURCE_URL/PATH if that variable is set, and is plain text otherwise.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
SUMMARY = ROOT / "docs" / "SUMMARY.md"
# Code comes first, so that nothing in it is taken for a link.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\[(?P<text>[^\]\[]*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.DOTALL)


def with_links(page: Path, address_of: Callable[[Path], str | None]) -> str:
    """A page's text with another address in each link to a file. A link that gets none becomes its text."""

    def replace(found: re.Match[str]) -> str:
        if found["path"] is None:
            return found[0]
        address = address_of((page.parent / found["path"]).resolve())
        return found["text"] if address is None else f"[{found['text']}]({address}{found['anchor'] or ''})"

    return CODE_OR_LINK.sub(replace, page.read_text())


def place(file: Path, book: Path) -> Path:
    """Where a file is in the book's sources. mdBook renames a README, but not the links to it."""
    copy = book / "src" / file.relative_to(ROOT)
    return copy.with_name("index.md") if file.name == "README.md" else copy


def copy_page(page: Path, to: Path, pages: set[Path], book: Path) -> None:
    def address_of(file: Path) -> str | None:
        if file in pages or file.is_relative_to(ROOT / "docs" / "images"):
            return os.path.relpath(place(file, book), to.parent)
        sources = os.environ.get("SOURCE_URL")
        return f"{sources.rstrip('/')}/{file.relative_to(ROOT)}" if sources else None

    to.parent.mkdir(parents=True, exist_ok=True)
    to.write_text(with_links(page, address_of))


def main(mdbook: str, site: str) -> int:
    paths = (found["path"] for found in CODE_OR_LINK.finditer(SUMMARY.read_text()))
    pages = {(SUMMARY.parent / path).resolve() for path in paths if path}
    with tempfile.TemporaryDirectory() as folder:
        book = Path(folder)
        shutil.copy(HERE / "book.toml", book)
        shutil.copy(HERE / "site.css", book)
        shutil.copytree(ROOT / "docs" / "images", place(ROOT / "docs" / "images", book))
        copy_page(SUMMARY, book / "src" / "SUMMARY.md", pages, book)
        for page in pages:
            copy_page(page, place(page, book), pages, book)
        return subprocess.run([mdbook, "build", book, "--dest-dir", Path(site).resolve()], check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 else __doc__)
