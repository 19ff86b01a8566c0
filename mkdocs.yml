# The manual as a site. `make docs` builds it with Zensical, through scripts/dev/build_docs.py.
# Paths are relative to the repository. That script generates the pages under reference/, and expands a pattern with *.
site_name: NoKV
use_directory_urls: false
copyright: Apache License 2.0
theme:
  font: false  # no requests to font servers
  logo: icon.svg
  favicon: icon.svg
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [docs/site.css]
plugins: [search]
validation:
  links: {not_found: warn, anchors: warn}
markdown_extensions:
  - tables
  - sane_lists
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
nav:
  - Home:
      - Overview: README.md
      - docs/comparison.md
      - CHANGELOG.md
  - Tutorial: docs/tutorial.md
  - How-to guides:
      - Embed NoKV in a program:
          - docs/engine.md
          - docs/typed.md
          - docs/recipes.md
          - docs/shared.md
          - docs/watching.md
          - docs/web.md
          - docs/cache.md
          - docs/diskcache.md
          - docs/plyvel.md
          - docs/testing.md
          - examples/README.md
      - Move and protect data:
          - docs/moving_data.md
          - docs/backup.md
          - docs/engines.md
          - docs/repair.md
      - Run a cluster:
          - docs/migration.md
          - docs/client.md
          - docs/operations.md
          - docs/sizing.md
          - docs/deployment.md
          - docs/security.md
          - docs/monitoring.md
          - docs/diagnostics.md
          - docs/dashboard.md
      - Serve other clients:
          - docs/grpc.md
          - docs/redis.md
          - docs/etcd.md
  - Reference:
      - Python API:
          - reference/embedded.md
          - reference/cluster.md
          - reference/asyncio.md
          - reference/tools.md
          - reference/errors.md
      - Command line:
          - docs/cli.md
          - reference/commands.md
          - docs/shell.md
      - docs/guarantees.md
      - docs/stability.md
      - docs/platforms.md
      - docs/upgrading.md
      - docs/performance.md
      - docs/benchmarks.md
      - docs/metrics.md
      - docs/glossary.md
  - Internals:
      - docs/architecture.md
      - docs/engine_design.md
      - docs/cache_design.md
      - docs/control_plane.md
      - docs/execution.md
      - docs/transactions.md
      - docs/raft.md
      - Formats:
          - docs/formats/README.md
          - docs/formats/*.md
      - CONTRIBUTING.md
