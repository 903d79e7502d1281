# The manual as a site, for Zensical: `make site` builds it into build/site, and fails on a broken link or anchor.
# Zensical reads MkDocs' format, but `mkdocs build` cannot build this site.
site_name: zmesh
site_description: A brokerless network for agents, in Python on ZeroMQ
docs_dir: build/site-source  # docs/build_site.py copies docs/ there
site_dir: build/site

theme:
  font: false  # no requests to other hosts
  features:
    - navigation.tabs
    - navigation.sections
    - navigation.footer
    - content.code.copy
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle: {icon: lucide/moon, name: Dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle: {icon: lucide/sun, name: Light mode}

extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as GitHub's

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/api_extension.py]
            docstring_style: google
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false, warnings: false}
            filters: ["!^_"]
            heading_level: 2
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_labels: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            line_length: 88

nav:
  - Home: index.md
  - Tutorial:
      - tutorial/install.md
      - tutorial/first-function.md
      - tutorial/two-machines.md
      - tutorial/messages.md
      - tutorial/shared-state.md
      - tutorial/jobs.md
      - tutorial/team.md
      - tutorial/streams-and-map.md
      - tutorial/fastapi.md
  - How-to guides:
      - guides/choosing-a-pattern.md
      - Coming from another tool:
          - guides/from-nats.md
          - guides/from-pyzmq.md
          - guides/from-celery.md
      - Functions and jobs:
          - guides/workers.md
          - Call from scripts and web servers: guides/clients.md
          - guides/fastapi.md
          - guides/errors-and-timeouts.md
          - guides/job-steps.md
          - guides/debug-jobs.md
          - guides/periodic-tasks.md
          - guides/middleware.md
          - guides/testing.md
      - Messages and state:
          - guides/agents.md
          - guides/named-machines.md
          - guides/publish-subscribe.md
          - guides/durable-messages.md
          - guides/work-queue.md
          - guides/locks.md
          - guides/virtual-actors.md
      - Integrations:
          - Other languages: guides/other-languages.md
          - guides/http-gateway.md
          - guides/javascript.md
          - Agent frameworks: guides/agent-frameworks.md
          - guides/mcp.md
          - guides/a2a.md
          - guides/etcd.md
      - Operations:
          - guides/machines.md
          - guides/networking.md
          - guides/deployment.md
          - guides/logging.md
          - guides/monitoring.md
          - guides/tracing.md
          - guides/performance.md
          - guides/backup.md
          - guides/recover-the-store.md
          - guides/troubleshooting.md
          - upgrading.md
      - Security:
          - guides/access-policy.md
          - guides/encryption.md
          - guides/audit-log.md
  - Concepts:
      - concepts/overview.md
      - concepts/guarantees.md
      - concepts/security.md
      - concepts/alternatives.md
      - concepts/glossary.md
  - Reference:
      - Messages and state:
          - reference/agents.md
          - reference/delivery.md
          - reference/topics.md
          - reference/state.md
          - reference/voters.md
          - reference/actors.md
          - reference/coordinator.md
      - Functions and jobs:
          - reference/functions.md
          - reference/types.md
          - reference/clients.md
          - reference/workers.md
          - reference/jobs.md
          - reference/job-output.md
          - reference/scheduling.md
          - reference/job-queries.md
          - reference/replay.md
      - Gateway:
          - reference/http.md
          - reference/websocket.md
          - reference/external-functions.md
          - reference/mcp.md
          - reference/a2a.md
      - Operations:
          - reference/command-line.md
          - reference/machines.md
          - reference/networking.md
          - reference/policy.md
          - reference/files.md
          - reference/dashboard.md
          - reference/platforms.md
  - Socket patterns:
      - Overview: patterns/README.md
      - patterns/messages.md
      - patterns/errors.md
      - patterns/connections.md
      - patterns/event-loops.md
      - patterns/lazy-pirate.md
      - patterns/shared-client.md
      - patterns/freelance.md
      - patterns/paranoid-pirate.md
      - patterns/majordomo.md
      - patterns/titanic.md
      - patterns/binary-star.md
      - patterns/pipeline.md
      - patterns/hub.md
      - patterns/plain-publisher.md
      - patterns/plain-subscriber.md
      - patterns/gap-detection.md
      - patterns/last-value.md
      - patterns/clone.md
      - patterns/suicidal-snail.md
      - patterns/black-box.md
      - patterns/espresso.md
      - patterns/transfer.md
      - patterns/proxy.md
      - patterns/peers.md
      - patterns/ironhouse.md
  - Appendix:
      - reference/commands.md
      - reference/settings.md
      - reference/json-output.md
      - reference/incidents.md
      - reference/metrics.md
      - reference/benchmarks.md
      - Python API:
          - Overview: reference/api/README.md
          - reference/api/network.md
          - reference/api/agents.md
          - reference/api/topics.md
          - reference/api/state.md
          - reference/api/coordinator.md
          - reference/api/clients.md
          - reference/api/functions.md
          - reference/api/jobs.md
          - reference/api/errors.md
          - reference/api/gateway.md
          - reference/api/patterns.md
          - reference/api/testing.md
          - reference/api/administration.md
          - reference/api/security.md
          - reference/api/files.md
  - Internals:
      - development.md
      - Design:
          - Overview: design/README.md
          - design/01-foundation.md
          - design/02-simulator.md
          - design/03-membership.md
          - design/04-durable-messages.md
          - design/05-routing.md
          - design/06-the-life-of-a-message.md
          - design/07-requests-and-streams.md
          - design/08-broadcast-trees.md
          - design/09-groups.md
          - design/10-shared-state.md
          - design/11-state-files.md
          - design/12-etcd.md
          - design/13-the-package.md
          - design/14-trust.md
          - design/15-work-done-once.md
          - design/16-problems.md
          - design/17-functions.md
          - design/18-blocking-client.md
          - design/19-jobs.md
          - design/20-a-node-at-rest.md
          - design/21-relays.md
          - design/22-socket-patterns.md
          - design/23-overload.md
          - design/24-workers.md
          - design/25-restarts.md
          - design/26-stops.md
      - Wire protocol:
          - spec/01-overview.md
          - spec/02-control-plane.md
          - spec/03-data-plane.md
          - spec/04-trust.md
          - spec/05-broadcast.md
          - spec/06-membership.md
          - spec/07-durable.md
          - spec/08-broadcast-trees.md
          - spec/09-raft.md
          - spec/10-anti-entropy.md
          - spec/11-strong-store.md
          - spec/12-shared-state.md
          - spec/13-tls.md
          - spec/14-functions.md
          - spec/15-jobs.md
          - spec/16-relays.md
          - spec/17-clients.md
          - spec/18-zeromq-frontend.md
          - spec/19-socket-patterns.md
      - concepts/threat-model.md
      - reference/testing.md
