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
  - Tutorials:
      - tutorials/getting-started.md
      - tutorials/own-servers.md
      - tutorials/staging.md
  - How-to:
      - how-to/operations.md
      - how-to/troubleshooting.md
      - Install:
          - how-to/install.md
          - how-to/ansible.md
          - how-to/configure.md
          - how-to/packages.md
          - how-to/agent.md
          - how-to/kubernetes.md
          - how-to/migrating-from-orchestrator.md
          - how-to/security.md
          - how-to/sizing.md
      - Configure:
          - how-to/discovery.md
          - Durability: how-to/durability.md
          - how-to/two-servers.md
          - how-to/policies.md
      - Change servers:
          - how-to/planned-work.md
          - how-to/switchover.md
          - how-to/by-hand.md
          - how-to/upstreams.md
          - how-to/gtid.md
          - how-to/standby.md
          - how-to/rebuild.md
          - how-to/verify.md
          - how-to/changes.md
          - how-to/binary-logs.md
          - how-to/export.md
      - Route applications:
          - how-to/applications.md
          - how-to/proxysql.md
          - Key-value stores: how-to/key-value-stores.md
          - how-to/hooks.md
      - Monitor:
          - how-to/console.md
          - Observability: how-to/observability.md
          - how-to/alerts.md
          - how-to/grpcurl.md
      - Maintain the nodes:
          - how-to/upgrade.md
          - how-to/rotate-passwords.md
          - how-to/replace-node.md
          - how-to/backup.md
          - how-to/remove.md
          - how-to/consensus.md
          - how-to/shared-backend.md
  - Concepts:
      - concepts/architecture.md
      - What primacy does: concepts/roles.md
      - When a replica is ready: concepts/readiness.md
      - Data drift: concepts/drift.md
      - Failover without GTIDs: concepts/without-gtids.md
      - concepts/safety.md
      - concepts/limits.md
      - concepts/choice.md
      - concepts/rewind.md
      - concepts/hostile-servers.md
      - concepts/health.md
      - concepts/analysis.md
      - concepts/consensus-proof.md
      - concepts/simulator.md
      - concepts/benchmarks.md
  - Reference:
      - reference/glossary.md
      - Commands: reference/commands.md
      - JSON output: reference/json.md
      - reference/settings.md
      - Accounts: reference/accounts.md
      - gRPC API: reference/api.md
      - reference/http.md
      - reference/findings.md
      - reference/metrics.md
      - Log events: reference/events.md
      - reference/orchestrator.md
      - reference/consensus-rules.md
      - reference/compatibility.md
