site_name: psyche-p2p
site_description: Decentralized transformer training on heterogeneous machines
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
validation:
  omitted_files: warn
  anchors: warn
markdown_extensions:
  - toc: {permalink: true}
  - pymdownx.arithmatex: {generic: true}
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
extra_javascript:
  - https://unpkg.com/mathjax@3.2.2/es5/tex-mml-chtml.js
nav:
  - Overview: index.md
  - quickstart.md
  - install.md
  - faq.md
  - Tutorials:
      - tutorials/fine-tune.md
      - tutorials/pretrain.md
      - tutorials/grpo.md
      - tutorials/distill.md
      - tutorials/compare.md
  - How-to:
      - Preparing:
          - how-to/choose.md
          - how-to/create.md
          - how-to/data.md
          - how-to/distill.md
      - Machines:
          - how-to/join.md
          - how-to/connect.md
          - how-to/check-gpu.md
      - Running:
          - how-to/community.md
          - how-to/operate.md
          - how-to/continue.md
          - how-to/troubleshoot.md
      - Results:
          - how-to/export.md
          - how-to/verify.md
  - Concepts:
      - concepts/architecture.md
      - concepts/round.md
      - concepts/sharding.md
      - concepts/shares.md
      - concepts/optimizer.md
      - concepts/tiers.md
      - concepts/consensus.md
      - concepts/rights.md
      - concepts/audits.md
      - concepts/threat-model.md
      - concepts/related-work.md
      - concepts/source-designs.md
      - concepts/glossary.md
  - Reference:
      - reference/cli.md
      - reference/config.md
      - reference/events.md
      - reference/metrics.md
      - reference/python-api.md
      - reference/exit-codes.md
      - reference/protocol.md
      - reference/peer-policy.md
  - Benchmarks: benchmarks.md
  - Internals:
      - internals/code-tour.md
      - internals/extending.md
      - internals/virtual-peers.md
      - internals/decisions.md
