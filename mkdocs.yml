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
      - docs/reference/comparison.md
      - CHANGELOG.md
  - Guide:
      - docs/guide/tutorial.md
      - docs/guide/shell.md
      - Write a program:
          - docs/guide/engine.md
          - docs/guide/typed.md
          - docs/guide/records.md
          - docs/guide/recipes.md
          - docs/guide/shared.md
          - docs/guide/watching.md
          - docs/guide/cache.md
          - docs/guide/client.md
          - docs/guide/web.md
          - docs/guide/machine_learning.md
          - docs/guide/testing.md
          - examples/README.md
      - Move and protect data:
          - docs/guide/moving_data.md
          - docs/guide/backup.md
          - docs/guide/upgrading.md
      - Run a cluster:
          - docs/guide/migration.md
          - docs/guide/deployment.md
          - docs/guide/security.md
          - docs/guide/monitoring.md
          - docs/guide/diagnostics.md
          - docs/guide/operations.md
          - docs/guide/sizing.md
      - Serve other languages:
          - docs/guide/grpc.md
          - docs/guide/redis.md
          - docs/guide/etcd.md
  - Reference:
      - Python API:
          - reference/embedded.md
          - reference/cluster.md
          - reference/asyncio.md
          - reference/tools.md
          - reference/errors.md
      - The library:
          - docs/reference/engine.md
          - docs/reference/client.md
          - docs/reference/cache.md
          - docs/reference/plyvel.md
      - Commands:
          - docs/reference/cli.md
          - reference/commands.md
          - docs/reference/files.md
          - docs/reference/backup.md
          - docs/reference/promotion.md
      - Servers:
          - docs/reference/servers.md
          - docs/reference/grpc.md
          - docs/reference/redis.md
          - docs/reference/etcd.md
          - docs/reference/metrics.md
      - docs/reference/guarantees.md
      - docs/reference/platforms.md
      - docs/reference/performance.md
      - docs/reference/glossary.md
  - Internals:
      - docs/internals/architecture.md
      - docs/internals/engine_design.md
      - docs/internals/engine_tuning.md
      - docs/internals/records.md
      - docs/internals/cache_design.md
      - docs/internals/control_plane.md
      - docs/internals/execution.md
      - docs/internals/store_diagnostics.md
      - docs/internals/transactions.md
      - docs/internals/client_design.md
      - docs/internals/raft.md
      - docs/internals/promotion_design.md
      - docs/internals/server_design.md
      - docs/internals/command_design.md
      - docs/internals/metrics.md
      - docs/internals/backup_design.md
      - docs/internals/backup_histories.md
      - Formats:
          - docs/internals/formats/README.md
          - docs/internals/formats/*.md
      - CONTRIBUTING.md
      - docs/internals/testing.md
      - docs/internals/guarantee_tests.md
      - docs/internals/benchmarks.md
      - docs/internals/releases.md
      - docs/internals/earlier_releases.md
