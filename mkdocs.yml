site_name: rayraft
site_description: Fault-tolerant Python objects for Ray
docs_dir: docs
site_dir: site
exclude_docs: "*.py"
hooks: [docs/pages.py]
strict: true
use_directory_urls: false  # so the site works from the local file system

nav:
  - Getting started:
      - index.md
      - quickstart.md
      - classes.md
      - calls.md
  - Guides:
      - coordination.md
      - workflows.md
      - workflow-workers.md
      - upgrades.md
      - disk.md
      - shards.md
      - applications.md
      - testing.md
      - typing.md
      - shell.md
      - recipes.md
      - benchmarks.md
      - ycsb.md
  - Operations:
      - deploy.md
      - gateway.md
      - members.md
      - failures.md
      - wrong-disks.md
      - monitoring.md
      - archive.md
      - backups.md
      - memory.md
      - divergence.md
      - macos.md
  - Reference:
      - api.md
      - cli.md
      - settings.md
      - errors.md
      - histories.md
      - performance.md
      - compatibility.md
  - Internals:
      - how-it-works.md
      - simulator.md
      - chaos.md
      - contributor-notes.md

theme:
  name: material
  font: false  # no external requests
  features: [navigation.tabs, navigation.top, content.code.copy, search.suggest]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences

plugins:
  - search
