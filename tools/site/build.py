"""Build the documentation site with Sphinx: ``python tools/site/build.py [DIRECTORY]``.

The pages in docs/ are plain Markdown, and link to other files in the repository. This script copies them into a Sphinx
source tree, and adds what only the site needs: the navigation, the API reference, and a page for each example file.
Any warning, such as a broken link, fails the build.
"""

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import api_index
import reference
from sphinx.cmd.build import main as sphinx_build

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]

LANGUAGES = {
    ".go": "go",
    ".ini": "ini",
    ".json": "json",
    ".py": "python",
    ".service": "ini",
    ".txt": "text",
    ".yaml": "yaml",
    ".yml": "yaml",
    "Dockerfile": "docker",
}
"""The example files that get a page, by suffix or by name."""

LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
"""The path in a relative Markdown link."""


def language_of(path: Path) -> str | None:
    """Return the language to highlight an example file as, or None if the file gets no page."""
    hidden = any(part.startswith((".", "__pycache__")) for part in path.relative_to(ROOT).parts)
    return None if hidden or path.name == "__init__.py" else LANGUAGES.get(path.suffix or path.name)


def example_files(directory: Path) -> list[Path]:
    """Return the files below ``directory`` that get a page."""
    return [path for path in sorted(directory.rglob("*")) if path.is_file() and language_of(path)]


def staged(path: Path) -> Path:
    """Return the place of a file or directory of the repository in the Sphinx source tree."""
    relative = path.relative_to(ROOT / "docs" if path.is_relative_to(ROOT / "docs") else ROOT)
    if path.is_dir():
        return relative / "index.md"
    if path.name == "README.md":
        return relative.with_name("index.md")
    if path.is_relative_to(ROOT / "examples"):
        return relative.with_name(f"{path.name}.md")
    return (
        relative.with_stem(relative.stem.lower().replace("security", "security-policy"))
        if path.parent == ROOT
        else relative
    )


def relinked(page: Path) -> str:
    """Return the text of a Markdown file, with its links pointing into the Sphinx source tree."""

    def relink(link: re.Match[str]) -> str:
        target = (page.parent / link[0]).resolve()
        return os.path.relpath(staged(target), staged(page).parent) if target.exists() else link[0]

    return LINK.sub(relink, page.read_text("utf-8"))


def toctree(entries: list[str], *options: str) -> str:
    """Return a MyST directive that adds pages to the navigation."""
    return "\n".join(["", "```{toctree}", *options, *entries, "```", ""])


def home() -> str:
    """Return the home page. Its list of contents also defines the navigation."""
    text = relinked(ROOT / "docs" / "README.md")
    for section in text.partition("\n## Contents\n")[2].split("\n### ")[1:]:
        entries = [f"{title} <{target}>" for title, target in re.findall(r"\[(.+)\]\((.+)\)", section)]
        text += toctree(entries, ":hidden:", f":caption: {section.splitlines()[0]}")
    return text


def examples() -> Iterator[tuple[Path, str]]:
    """Yield the index of the examples, a page for each of its directories, and a page for each file."""
    top = ROOT / "examples"
    orphan = "---\norphan: true\n---\n"
    yield staged(top), relinked(top / "README.md")
    for directory in {parent for path in example_files(top) for parent in path.parents if top in parent.parents}:
        readme = directory / "README.md"
        names = [path.relative_to(directory) for path in example_files(directory)]
        intro = relinked(readme) if readme.exists() else f"# `{directory.relative_to(ROOT)}`\n"
        yield staged(directory), orphan + intro + "\n## Files\n\n" + "".join(f"- [`{n}`]({n}.md)\n" for n in names)
    for path in example_files(top):
        listing = f"# `{path.relative_to(ROOT)}`\n\n````{language_of(path)}\n{path.read_text('utf-8')}````\n"
        yield staged(path), "---\norphan: true\nnosearch: true\n---\n" + listing


def pages() -> dict[Path, str]:
    """Return the text of every page, by its place in the Sphinx source tree."""
    written = [
        *(ROOT / "docs").glob("*.md"),
        *(ROOT / f"{name}.md" for name in ("CHANGELOG", "CONTRIBUTING", "SECURITY")),
    ]
    found = {staged(path): relinked(path) for path in written}
    found[Path("index.md")] = home()
    generated = {Path("api", f"{name}.rst"): text for name, text in reference.pages()}
    contents = toctree([str(path) for path in generated], ":maxdepth: 1")
    found[Path("api.md")] = api_index.introduction(found[Path("api.md")]) + contents
    return found | generated | dict(examples())


def build(output: Path) -> int:
    """Build the site in ``output``, and return Sphinx's exit code."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "source")
        shutil.copytree(ROOT / "docs", source, ignore=shutil.ignore_patterns("*.md"))
        for path, text in pages().items():
            (source / path).parent.mkdir(parents=True, exist_ok=True)
            (source / path).write_text(text, "utf-8")
        options = ["--quiet", "--fail-on-warning", "--conf-dir", str(HERE), "--doctree-dir", f"{directory}/doctrees"]
        return sphinx_build([*options, str(source), str(output)])


if __name__ == "__main__":
    site = Path(sys.argv[1]).resolve() if len(sys.argv) > 1 else ROOT / "build" / "site"
    if status := build(site):
        sys.exit(status)
    sys.stdout.write(f"Open {(site / 'index.html').as_uri()}\n")
