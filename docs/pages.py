"""MkDocs hooks that add the README and the changelog to the site as pages, and notebooks and examples as files."""

from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).parents[1]
OUTSIDE_PAGES = {"README.md": "index.md", "CHANGELOG.md": "changelog.md"}  # in the repository, and on the site


def on_files(files: Files, config: Any) -> Files:
    for name, on_site in OUTSIDE_PAGES.items():
        text = (ROOT / name).read_text(encoding="utf-8").replace("](docs/", "](")
        files.append(File.generated(config, on_site, content=text))
    for notebook in sorted((ROOT / "notebooks").glob("*.ipynb")):
        files.append(File.generated(config, f"notebooks/{notebook.name}", abs_src_path=str(notebook)))
    for example in sorted([*ROOT.glob("examples/*.py"), *ROOT.glob("examples/deploy/*")]):
        if example.is_dir():  # such as __pycache__
            continue
        # The site excludes other Python files, such as these hooks.
        included = InclusionLevel.INCLUDED
        on_site = example.relative_to(ROOT).as_posix()
        files.append(File.generated(config, on_site, abs_src_path=str(example), inclusion=included))
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    for name, on_site in OUTSIDE_PAGES.items():
        markdown = markdown.replace(f"../{name}", on_site).replace(f"]({name}", f"]({on_site}")
    return markdown.replace("../notebooks/", "notebooks/").replace("../examples/", "examples/")
