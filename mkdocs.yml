# `make docs` builds the site with Zensical, which reads this file; every program on its pages is run by tests/test_readme.py.
site_name: kvorum
site_description: A replicated, strongly consistent key-value store for Python developers
docs_dir: docs
site_dir: .site
use_directory_urls: false  # so that links also work without a web server
extra_css: [style.css]
theme:
  name: material
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.tabs, navigation.top, toc.follow]
  font: false  # no fonts are loaded from elsewhere
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Light}
markdown_extensions:
  - admonition
  - md_in_html
  - pymdownx.quotes: {callouts: true}  # "> [!WARNING]" is a box, here and on GitHub
  - pymdownx.snippets  # the changelog and the chart's README, which tools/generate/manual.py prepares
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [client]
          options:
            allow_inspection: false
            docstring_section_style: list
            docstring_style: google
            heading_level: 2
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: false
            show_overloads: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
validation:
  links: {absolute_links: warn, anchors: warn, unrecognized_links: warn}
nav:
  - Get started:
      - index.md
      - install.md
      - quick-start.md
      - keys.md
      - values.md
      - coming-from.md
      - faq.md
  - Build an application:
      - Web frameworks:
          - web-applications.md
          - django.md
          - celery.md
          - replace-redis.md
          - integrations.md
          - flask.md
          - overlapping-requests.md
      - The store:
          - outages.md
          - embedded.md
          - leases.md
          - namespaces.md
          - testing.md
          - changing-an-application.md
      - Other clients:
          - node-js.md
          - jobs-over-http.md
          - other-languages.md
          - etcd.md
  - Patterns:
      - patterns/index.md
      - patterns/collection.md
      - patterns/counter.md
      - patterns/expiring.md
      - patterns/pagination.md
      - patterns/rate_limiter.md
      - patterns/cache.md
      - patterns/batch.md
      - patterns/sessions.md
      - patterns/flags.md
      - patterns/lock.md
      - patterns/queue.md
      - patterns/stream.md
      - patterns/near_cache.md
      - patterns/chunked.md
  - Run a cluster:
      - operations/index.md
      - Set up:
          - operations/local.md
          - operations/sizing.md
          - operations/machines.md
          - operations/kubernetes.md
          - operations/kustomize.md
          - operations/configuration.md
          - operations/security.md
          - operations/apply.md
          - operations/proxies.md
      - Maintain:
          - operations/monitoring.md
          - operations/backup-and-restore.md
          - operations/upgrades.md
          - operations/members.md
          - operations/kubernetes-runbooks.md
          - operations/scaling-out.md
          - operations/import-and-export.md
          - console.md
      - Repair:
          - operations/troubleshooting.md
          - operations/disk-space.md
          - operations/clocks.md
          - operations/recovering-a-lost-quorum.md
  - Guarantees:
      - data-model.md
      - chaos.md
      - performance.md
  - Reference:
      - glossary.md
      - reference/semantics.md
      - limits.md
      - Changelog: changelog.md
      - Commands and nodes:
          - reference/cli.md
          - reference/settings.md
          - Helm chart: reference/chart.md
          - reference/metrics.md
          - reference/security.md
      - Python API:
          - reference/store.md
          - reference/results.md
          - reference/keys.md
          - reference/errors.md
          - reference/limits.md
      - Integrations:
          - reference/django.md
          - reference/channels.md
          - reference/fastapi.md
          - reference/flask.md
          - reference/integrations.md
      - Node.js API: reference/node-js.md
      - Other languages:
          - writing-a-client.md
          - reference/etcd.md
      - Patterns:
          - reference/patterns.md
          - reference/patterns/collection.md
          - reference/patterns/counter.md
          - reference/patterns/expiring.md
          - reference/patterns/pagination.md
          - reference/patterns/rate_limiter.md
          - reference/patterns/cache.md
          - reference/patterns/near_cache.md
          - reference/patterns/batch.md
          - reference/patterns/sessions.md
          - reference/patterns/flags.md
          - reference/patterns/lock.md
          - reference/patterns/election.md
          - reference/patterns/queue.md
          - reference/patterns/stream.md
          - reference/patterns/chunked.md
          - reference/patterns/permissions.md
          - reference/patterns/toolkit.md
      - Special cases:
          - reference/process.md
          - reference/partitions.md
          - reference/job-failures.md
          - reference/placement.md
          - reference/apply.md
          - reference/disk-space.md
          - reference/restores.md
          - reference/export-programs.md
          - reference/console.md
          - reference/compatibility.md
          - reference/platforms.md
