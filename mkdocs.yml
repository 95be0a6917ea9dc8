site_name: rayraft
site_description: Python objects that survive
docs_dir: docs
site_dir: site
exclude_docs: "*.py"
hooks: [docs/pages.py]
strict: true
use_directory_urls: false  # so that it can be opened from the disk

nav:
  - Start: index.md
  - Guide:
      - quickstart.md
      - classes.md
      - calls.md
      - shell.md
      - testing.md
      - typing.md
      - coordination.md
      - workflows.md
      - workflow-workers.md
      - applications.md
      - upgrades.md
      - members.md
      - deploy.md
      - macos.md
      - memory.md
      - shards.md
      - failures.md
      - monitoring.md
      - divergence.md
      - backups.md
      - recipes.md
  - Look up:
      - settings.md
      - commands.md
      - errors.md
      - interface.md
      - compatibility.md
  - Behind it:
      - how-it-works.md
      - benchmarks.md
      - chaos.md

theme:
  name: material
  font: false  # nothing is loaded from elsewhere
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
  - mkdocstrings:
      handlers:
        python:
          options:
            show_root_heading: true
            show_root_toc_entry: true
            show_source: false
            show_signature_annotations: true
            separate_signature: true
            members_order: source
            heading_level: 3
            docstring_style: google
            inherited_members: true
            filters: ["!^_", "!^(admit|dismiss|handle|meta|newest_of|operator|passed|quick_reports|wait_until_all_have)$"]
