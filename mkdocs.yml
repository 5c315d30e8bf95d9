# `make site`. A broken link or anchor, and a page that is missing in `nav`, fail the build.
site_name: primacy
site_dir: build/site
strict: true
use_directory_urls: false  # The site also works without a web server, except for its search.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
exclude_docs: |
  *.py
  *.d2
  __pycache__/
hooks: [docs/site_hooks.py]
theme:
  name: material
  logo: pictures/logo.svg
  favicon: pictures/logo.svg
  font: false  # Readers send no requests to other hosts.
  features: [navigation.tabs, navigation.sections, navigation.footer, search.highlight, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # The anchors of GitHub.

nav:
  - Home: index.md
  - Start:
      - how-to/try-it.md
      - how-to/install.md
      - how-to/deploy.md
      - how-to/staging.md
      - how-to/migrating-from-orchestrator.md
  - Understand:
      - concepts/failover.md
      - how-to/durability.md
      - concepts/limits.md
      - concepts/supported.md
      - concepts/benchmarks.md
  - Operate:
      - how-to/applications.md
      - how-to/clients.md
      - how-to/planned-work.md
      - how-to/incidents.md
      - how-to/repair.md
      - how-to/policies.md
      - how-to/agent.md
      - how-to/standby.md
      - how-to/binary-logs.md
      - how-to/monitor.md
      - how-to/alerts.md
      - how-to/security.md
      - how-to/nodes.md
  - Look up:
      - reference/glossary.md
      - Interfaces:
          - Commands: reference/commands.md
          - JSON output: reference/json.md
          - reference/settings.md
          - reference/fleet-file.md
          - Accounts: reference/accounts.md
          - gRPC API: reference/api.md
          - reference/grpcurl.md
          - reference/http.md
          - reference/api-limits.md
          - reference/hooks.md
          - reference/findings.md
          - reference/metrics.md
          - Log events: reference/events.md
          - reference/console.md
          - reference/compatibility.md
      - Exact rules:
          - reference/safety.md
          - reference/roles.md
          - reference/health.md
          - reference/procedures.md
          - reference/copies.md
          - reference/drift.md
          - reference/purges.md
          - reference/routing.md
          - reference/clients.md
          - reference/discovery.md
      - Installations:
          - reference/packages.md
          - reference/group.md
          - reference/agents.md
          - reference/threats.md
          - reference/shared-backend.md
          - reference/mysql-57.md
          - reference/without-gtids.md
          - reference/orchestrator.md
      - reference/measurements.md
  - Contribute:
      - contributing/simulator.md
      - contributing/consensus.md
