# The checks of `make check`, with the pinned tools in .venv. Run `make dev-setup` first, and then `pre-commit install`.
# Each tool finds its files through its configuration, so no file names are passed.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: lint (ruff check)
        entry: .venv/bin/python -m ruff check .
        language: system
        pass_filenames: false
      - id: ruff-format
        name: formatting (ruff format; `make fmt` fixes it)
        entry: .venv/bin/python -m ruff format --check .
        language: system
        pass_filenames: false
      - id: mypy
        name: types (mypy)
        entry: .venv/bin/python -m mypy
        language: system
        files: ^((tiflow|packages)/.*\.pyi?|pyproject\.toml)$
        pass_filenames: false
      - id: lint-imports
        name: import directions (import-linter)
        entry: .venv/bin/lint-imports
        language: system
        files: ^(tiflow/.*\.py|\.importlinter)$
        pass_filenames: false
