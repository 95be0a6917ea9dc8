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
      - getting-started/choosing.md
      - getting-started/classes.md
      - operations/deploy.md
      - guarantees.md
      - Walk-throughs:
          - getting-started/benchmarks.md
          - getting-started/clients.md
          - getting-started/scaling.md
  - Guides:
      - getting-started/calls.md
      - guides/durable.md
      - guides/porting.md
      - guides/waiting.md
      - guides/idempotency.md
      - guides/coordination.md
      - guides/workflows.md
      - guides/class-upgrades.md
      - guides/packages.md
      - guides/disk.md
      - guides/shards.md
      - guides/applications.md
      - guides/testing.md
      - guides/typing.md
      - guides/shell.md
      - guides/recipes.md
  - Operations:
      - operations/gateway.md
      - operations/members.md
      - operations/failures.md
      - operations/monitoring.md
      - operations/archive.md
      - operations/backups.md
  - troubleshooting.md
  - Reference:
      - reference/api.md
      - reference/cli.md
      - reference/settings.md
      - reference/errors.md
      - reference/glossary.md
      - reference/compatibility.md
      - reference/upgrading-rayraft.md
      - changelog.md
      - reference/earlier-releases.md
      - Objects:
          - reference/objects/class-reference.md
          - reference/objects/clocks-and-randomness.md
          - reference/objects/call-reference.md
          - reference/objects/durable-reference.md
          - reference/objects/class-upgrade-reference.md
          - reference/objects/testing-reference.md
          - reference/objects/memory.md
          - reference/objects/divergence.md
          - reference/objects/disk-reference.md
          - reference/objects/shard-reference.md
      - Coordination:
          - reference/coordination/coordination-reference.md
          - reference/coordination/workflow-reference.md
      - Clusters:
          - reference/clusters/deploy-reference.md
          - reference/clusters/membership-reference.md
          - reference/clusters/wrong-disks.md
          - reference/clusters/monitoring-reference.md
          - reference/clusters/archive-reference.md
      - Benchmarks:
          - reference/benchmarks/performance.md
          - reference/benchmarks/benchmark-reference.md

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
