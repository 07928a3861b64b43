# This workflow has never run. actionlint accepts it (tests/nightly/tools/test_workflow.py).
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: tools/test

  build:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: pip install --constraint constraints.txt build mkdocs-material
      - run: python -m build # the sdist, and from it the wheel
      - run: python -m mkdocs build --strict
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-and-site
          path: |
            dist/
            site/

  audit:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - run: pipx run pip-audit --requirement constraints.txt --no-deps --disable-pip
