# `make docs` builds the site. It loads no fonts or scripts from other hosts.
site_name: quiesce
site_description: Checkpoints for the unfinished rollouts of agentic RL jobs
site_dir: build/site
use_directory_urls: false  # so that the pages also open from disk

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

hooks:
  - docs/hooks/api_reference.py
  - docs/hooks/repository_files.py

exclude_docs: |
  /hooks/

not_in_nav: |
  /repository/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  # Mermaid diagrams stay code blocks: the theme would fetch their renderer from another host.
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors that repository browsers give to headings.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false
            docstring_style: google
            docstring_section_style: list
            extensions: [docs/hooks/griffe_extension.py]
            filters: ["!^_", "!^test_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

nav:
  - Home: index.md
  - Guide:
      - Get started:
          - reference/install.md
          - guide/quickstart.md
          - guide/choose.md
          - guide/concepts.md
      - Run rollouts:
          - guide/job.md
          - reference/recipes.md
          - guide/run.md
          - guide/cluster.md
          - guide/agents.md
          - reference/environments.md
          - reference/openenv.md
          - reference/verifiers.md
          - reference/programs.md
          - reference/terminal-tasks.md
      - Keep your trainer's loop:
          - reference/local-rollouts.md
          - reference/verl.md
          - reference/trainer-loops.md
          - reference/trl.md
      - Work with saved rollouts:
          - reference/histories.md
          - reference/deploy-a-fix.md
          - reference/forks.md
      - Operate a job:
          - reference/failures.md
          - reference/storage.md
          - reference/monitoring.md
          - reference/compatibility.md
  - Reference:
      - Look up:
          - reference/glossary.md
          - reference/cli.md
          - reference/task-files.md
          - reference/running.md
          - reference/results.md
          - reference/configuration.md
          - reference/rows.md
          - reference/history-formats.md
          - reference/report.md
          - reference/limits.md
          - reference/performance.md
          - parts/demo.md
      - Agents, tools and models:
          - reference/replay.md
          - reference/resource-servers.md
          - reference/program-servers.md
          - reference/harnesses.md
          - reference/sandboxes.md
          - reference/containers.md
          - reference/shell.md
          - reference/harbor-tasks.md
          - reference/task-checks.md
          - reference/compose.md
          - reference/write-a-sandbox.md
          - reference/local-sessions.md
          - reference/model-servers.md
          - reference/token-mode.md
      - The parts:
          - parts/assemble.md
          - parts/embed.md
          - parts/controller.md
          - parts/restore.md
          - reference/weights.md
          - reference/preemption.md
          - reference/launchers.md
          - parts/write-a-participant.md
      - NeMo Gym:
          - parts/nemo-gym.md
          - parts/nemo-gym-servers.md
          - parts/nemo-gym-servers-0.7.md
      - In production:
          - parts/operations.md
          - parts/lost-servers.md
          - reference/metrics.md
          - reference/stores.md
          - reference/keys.md
          - reference/network.md
          - Security: repository/SECURITY.md
  - API:  # docs/hooks/api_reference.py adds the modules
      - reference/api.md
  - Contributing:
      - contributing/architecture.md
      - contributing/testing.md
      - contributing/simulation.md
      - contributing/benchmarks.md
      - Specifications: repository/specs/README.md
      - Changelog: repository/CHANGELOG.md
