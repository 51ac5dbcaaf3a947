"""Copies mkdocs.yml and docs/ to the directory in which the docs site is built.

Pages link to files all over the repository, and a site can link only to its own pages. So each such
file becomes a page under `repository/`. A link to a file that does not exist is an error.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
#: A fenced block, in which nothing is a link, or the path of a relative link.
LINK = re.compile(r"^ *```.*?^ *```$|(?<=\]\()(?!\w+:)(?P<path>[^)#\s]+)", re.MULTILINE | re.DOTALL)
#: The path of a page in a docstring, where a Markdown link would clutter `help()`.
PAGE = re.compile(r"\bdocs/(?P<page>[\w/-]+)\.md(?P<anchor>#[\w-]+)?")
TUTORIAL = ROOT / "python/examples/tutorial.ipynb"
IMAGES = {".png", ".svg"}


def place(source: Path) -> Path:
    """Returns the path in the site of a file or directory of the repository."""
    if source == TUTORIAL:
        return Path("getting-started/tutorial.md")
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS)
    # The site generator skips hidden files.
    path = Path("repository", *(part.lstrip(".") for part in source.relative_to(ROOT).parts))
    return path if source.suffix in {".md", *IMAGES} else path.with_name(f"{path.name}.md")


def output_text(output: dict) -> str:
    data = output.get("data") or {"text/plain": output["text"]}
    if "image/png" in data:
        return f"![The plot of the code above](data:image/png;base64,{data['image/png'].strip()})"
    return f"```text\n{''.join(data['text/plain']).rstrip()}\n```"


def cell_text(cell: dict) -> str:
    text = "".join(cell["source"])
    if cell["cell_type"] == "markdown":
        return text
    return "\n\n".join([f"```python\n{text}\n```", *map(output_text, cell["outputs"])])


def copy_package(directory: Path) -> None:
    """Copies the package for the API reference, with links in place of the paths of pages."""

    def link(path: re.Match[str]) -> str:
        title = (DOCS / f"{path['page']}.md").read_text().partition("\n")[0].removeprefix("# ")
        return f"[{title}](../{path['page']}.md{path['anchor'] or ''})"

    shutil.copytree(ROOT / "python/downpour", directory, ignore=shutil.ignore_patterns("*.so"))
    for module in directory.rglob("*.py"):
        module.write_text(PAGE.sub(link, module.read_text()))


def markdown(source: Path) -> str:
    """Returns a page as it is, a source file as a code block, and a directory as a list."""
    if source.suffix == ".md":
        return source.read_text()
    if source == TUTORIAL:
        return "\n\n".join(map(cell_text, json.loads(source.read_text())["cells"])) + "\n"
    title = f"# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        return title + "".join(f"- `{entry.name}`\n" for entry in sorted(source.iterdir()))
    return f"{title}````{source.suffix[1:]}\n{source.read_text()}````\n"


class Site:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.problems: list[str] = []
        self._added: set[Path] = set()

    def add(self, source: Path) -> None:
        """Copies a file, and all that it links to."""
        if source in self._added:
            return
        self._added.add(source)
        copy = self.directory / place(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix in IMAGES:
            shutil.copy(source, copy)
        elif source.suffix == ".md" or source == TUTORIAL:
            copy.write_text(LINK.sub(lambda link: self._follow(source, link), markdown(source)))
        else:
            copy.write_text(markdown(source))

    def _follow(self, page: Path, link: re.Match[str]) -> str:
        if link["path"] is None:
            # Only rustdoc understands the attributes in a fence such as `rust,no_run`.
            return re.sub(r"\A( *```\w+),.*", r"\1", link[0])
        target = (page.parent / link["path"]).resolve()
        if not (target.exists() and target.is_relative_to(ROOT)):
            self.problems.append(f"{page.relative_to(ROOT)}: {link['path']} does not exist")
            return link[0]
        if target == DOCS:
            target = DOCS / "index.md"
        self.add(target)
        return os.path.relpath(place(target), place(page).parent)


def main(directory: Path) -> None:
    site = Site(directory / "docs")
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(ROOT / "mkdocs.yml", directory)
    copy_package(directory / "python/downpour")
    settings = (ROOT / "mkdocs.yml").read_text()
    listed = {DOCS / page for page in re.findall(r": (\S+\.md)$", settings, re.MULTILINE)}
    pages = set(DOCS.rglob("*.md"))
    for page in sorted(listed ^ {*pages, DOCS / place(TUTORIAL)}):
        problem = "add it to" if page in pages else "it does not exist; remove it from"
        site.problems.append(f"{page.relative_to(ROOT)}: {problem} `nav` in mkdocs.yml")
    # The README and the changelog are included so that their links are checked too.
    for page in [*sorted(pages), ROOT / "README.md", ROOT / "CHANGELOG.md"]:
        site.add(page)
    if site.problems:
        sys.exit("\n".join(site.problems))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
