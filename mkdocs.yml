site_name: rayraft
site_description: Fault-tolerant Python objects for Ray
docs_dir: docs
site_dir: site
exclude_docs: "*.py"
not_in_nav: /contributing/  # CONTRIBUTING.md lists these pages
hooks: [docs/pages.py]
strict: true
use_directory_urls: false  # so the site works from the local file system

nav:
  - Getting started:
      - index.md
      - getting-started/quickstart.md
      - getting-started/benchmarks.md
      - getting-started/clients.md
      - getting-started/scaling.md
      - guarantees.md
  - Guides:
      - guides/classes.md
      - guides/calls.md
      - guides/waiting.md
      - guides/idempotency.md
      - guides/durable.md
      - guides/porting.md
      - guides/key-value.md
      - guides/coordination.md
      - guides/workflows.md
      - guides/shards.md
      - guides/large-state.md
      - guides/testing.md
      - guides/maintenance.md
  - Operations:
      - operations/deploy.md
      - operations/platforms.md
      - operations/members.md
      - operations/backups.md
      - operations/failures.md
      - operations/monitoring.md
      - operations/gateway.md
      - operations/upgrades.md
  - Reference:
      - reference/concepts.md
      - reference/api.md
      - reference/cli.md
      - reference/settings.md
      - reference/errors.md
      - reference/limits.md
      - reference/state.md
      - reference/workflows.md
      - reference/performance.md
      - reference/benchmarks.md
      - changelog.md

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
