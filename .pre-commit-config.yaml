# The hooks use the tools in .venv, so that they agree with CI. `make check` creates it.
repos:
  - repo: local
    hooks:
      - id: lint
        name: ruff check
        entry: .venv/bin/ruff check --fix
        language: system
        types: [python]
      - id: format
        name: ruff format
        entry: .venv/bin/ruff format
        language: system
        types: [python]
      - id: generated
        name: generated parts of the specs
        entry: .venv/bin/python specs/generate.py --check
        language: system
        pass_filenames: false
