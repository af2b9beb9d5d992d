# The manual as a web site: `make docs`. Neither building nor viewing it needs a network.
# Search needs a server: `.venv-docs/bin/mkdocs serve`.
site_name: mpitrain
site_description: Data-parallel training of PyTorch models over MPI
site_dir: build/site
use_directory_urls: false  # so that the pages can be opened as files
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
exclude_docs: |
  *.py
  __pycache__/
hooks: [docs/hooks.py]
watch: [mpitrain, jobs/README.md, jobs/examples]

theme:
  name: material
  font: false  # the default fonts come from a web server
  features: [content.code.copy, navigation.sections, navigation.footer, toc.follow]
extra_css: [extra.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false  # parse the sources: the build needs neither torch nor MPI
            docstring_section_style: list
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
              warn_missing_types: false
            heading_level: 3
            line_length: 80
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_root_heading: true
            show_source: false
            separate_signature: true

nav:
  - Home: index.md
  - Start:
      - guide.md
      - run.md
      - cluster.md
      - examples.md
      - contents.md
  - Run a job:
      - launching.md
      - jobs.md
      - containers.md
      - checkpoints.md
      - loggers.md
      - resume.md
      - stopping.md
      - shared-runs.md
      - data.md
      - gpus.md
      - rdma.md
  - Communicate:
      - collectives.md
      - schedules.md
  - Train faster:
      - tracing.md
      - choosing.md
      - compressors.md
      - local-sgd.md
      - stragglers.md
      - large-batches.md
      - compile.md
  - Keep your framework:
      - ddp.md
      - fsdp.md
      - transformers.md
      - lightning.md
      - torchtitan.md
      - torch-distributed.md
      - horovod.md
      - from-ddp-and-horovod.md
  - Reference:
      - api.md
      - combinations.md
      - commands.md
      - variables.md
      - performance.md
      - limits.md
      - changelog.md
  - Internals:
      - how-it-works.md
      - algorithms.md
      - contributing.md
