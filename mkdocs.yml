# `make docs` builds this site. It must load nothing from other hosts, so it has no web fonts and no `repo_url`.
site_name: Tapestry
site_description: Train one language model with others, and keep your data at home.
site_dir: out/site
use_directory_urls: false # MkDocs does not adjust the paths in <img> tags
hooks: [docs/site/hooks.py]
extra_css: [site/style.css]
exclude_docs: |
  /pictures/*.py
  /site/*.py
  /site/*.txt
  __pycache__/
not_in_nav: /project/

theme:
  name: material
  font: false
  features: [navigation.sections, navigation.footer, search.highlight, toc.follow]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # the same anchors as on GitHub

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Getting started:
      - start/friends.md
      - start/volunteer.md
      - start/founder.md
      - start/consortium.md
      - start/cluster.md
      - start/own-loop.md
      - start/researcher.md
  - Machines:
      - guides/installing.md
      - guides/hardware.md
      - guides/networks.md
      - guides/clusters.md
  - Data:
      - guides/data.md
      - guides/documents.md
      - guides/audit.md
  - Runs:
      - guides/models.md
      - guides/steering.md
      - guides/members.md
      - guides/operating.md
      - guides/scores.md
      - guides/export.md
  - Your own code:
      - guides/frameworks.md
      - guides/plugins.md
  - Explanations:
      - explanations/protocol.md
      - explanations/threat-model.md
      - explanations/alternatives.md
      - explanations/results.md
      - explanations/architecture.md
  - Reference:
      - reference/commands.md
      - reference/charter.md
      - reference/policy.md
      - reference/recipe.md
      - reference/events.md
      - reference/python.md
      - Results:
          - Training: reference/results/training.md
          - Network: reference/results/network.md
          - Faults: reference/results/faults.md
          - Hardware: reference/results/hardware.md
          - Adapters: reference/results/adapters.md
          - Clusters: reference/results/clusters.md
          - Data: reference/results/data.md
      - glossary.md
  - Project:
      - project/CHANGELOG.md
      - project/CONTRIBUTING.md
      - project/SECURITY.md
