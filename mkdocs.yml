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
      - benchmarks.md
      - clients.md
      - scaling.md
      - classes.md
      - calls.md
  - Guides:
      - coordination.md
      - workflows.md
      - upgrades.md
      - packages.md
      - disk.md
      - shards.md
      - applications.md
      - testing.md
      - typing.md
      - shell.md
      - recipes.md
  - Operations:
      - deploy.md
      - gateway.md
      - members.md
      - failures.md
      - monitoring.md
      - archive.md
      - backups.md
  - Reference:
      - guarantees.md
      - api.md
      - cli.md
      - settings.md
      - errors.md
      - performance.md
      - compatibility.md
      - upgrading.md
      - class-reference.md
      - call-reference.md
      - coordination-reference.md
      - workflow-reference.md
      - workflow-workers.md
      - upgrade-reference.md
      - disk-reference.md
      - shard-reference.md
      - testing-reference.md
      - benchmark-reference.md
      - deploy-reference.md
      - gateway-reference.md
      - membership-reference.md
      - failure-reference.md
      - wrong-disks.md
      - monitoring-reference.md
      - archive-reference.md
      - backup-reference.md
      - memory.md
      - divergence.md
      - macos.md
  - Internals:
      - how-it-works.md
      - simulator.md
      - model-tests.md
      - chaos.md
      - histories.md
      - ycsb.md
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
