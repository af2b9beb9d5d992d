# The hooks use the ruff of .venv, at the version of constraints.txt: run `make install` first.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        language: system
        entry: .venv/bin/ruff check --fix
        types: [python]
      - id: ruff-format
        name: ruff format, except the files of tests/untyped.txt
        language: system
        entry: make --silent format
        types: [python]
        pass_filenames: false
