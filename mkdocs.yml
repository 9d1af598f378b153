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
  - docs/hooks/diagrams.py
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
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ''}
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
      - guide/choose.md
      - guide/quickstart.md
      - guide/concepts.md
      - guide/job.md
      - guide/run.md
      - guide/agents.md
      - guide/sandboxes.md
      - guide/trainers.md
      - guide/cluster.md
      - guide/troubleshooting.md
      - guide/glossary.md
  - Reference:
      - Overview:
          - reference/guarantees.md
          - reference/support.md
          - reference/comparison.md
          - reference/performance.md
          - reference/install.md
          - reference/compatibility.md
      - Training:
          - reference/job.md
          - reference/recipes.md
          - reference/rows.md
          - reference/weights.md
          - reference/forks.md
          - reference/model-servers.md
          - reference/failures.md
      - The command:
          - reference/cli.md
          - reference/task-files.md
          - reference/results.md
      - Agents and tools:
          - reference/replay.md
          - reference/agent-code.md
          - reference/steps.md
          - reference/check-loop.md
          - reference/checkpointed.md
          - reference/environments.md
      - Sandboxes:
          - reference/programs.md
          - reference/terminal-tasks.md
          - reference/harbor-tasks.md
          - reference/sandboxes.md
          - reference/write-a-sandbox.md
      - Trainers:
          - reference/verl.md
          - reference/trainer-loops.md
          - reference/local-rollouts.md
      - In production:
          - reference/clusters.md
          - reference/storage.md
          - reference/monitoring.md
          - reference/limits.md
          - Security: repository/SECURITY.md
  - The parts:
      - Assemble a job:
          - parts/assemble.md
          - parts/embed.md
          - parts/controller.md
          - parts/write-a-participant.md
          - parts/demo.md
      - Operate it:
          - parts/operations.md
      - NeMo Gym:
          - parts/nemo-gym.md
          - parts/nemo-gym-servers.md
  - API: []  # docs/hooks/api_reference.py adds the modules
  - Contributing:
      - contributing/architecture.md
      - contributing/testing.md
      - contributing/simulation.md
      - contributing/decisions.md
      - Specifications: repository/specs/README.md
      - Changelog: repository/CHANGELOG.md
