# Builds a wheel for each system, and runs the tests that apply to it. `.ci/run` checks this file with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  release:
    types: [published]
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  linux:
    name: All checks and tests on Linux
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the user namespaces of the trainer's sandbox
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Make room for two builds of PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/run
      - run: make oldest

  wheel:
    name: Build the wheel for ${{ matrix.system }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: linux, runner: ubuntu-24.04 }
          - { system: macos, runner: macos-15 }
          - { system: windows, runner: ubuntu-24.04 } # cross-compiled
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          python-version: "3.14"
          activate-environment: true
      - if: matrix.system != 'windows'
        run: uv build --wheel --build-constraints constraints.txt
      - if: matrix.system == 'windows'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.system == 'windows'
        run: |
          sudo apt-get update
          sudo apt-get install --yes gcc-mingw-w64-x86-64-win32
          uv pip install --constraint constraints.txt setuptools
          python -m scripts.windows_wheel
      - uses: actions/upload-artifact@v5
        with:
          name: wheel-${{ matrix.system }}
          path: dist/*.whl
          if-no-files-found: error

  installed:
    name: Test the installed wheel on ${{ matrix.system }}
    needs: wheel
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: linux, runner: ubuntu-24.04 }
          - { system: macos, runner: macos-15 }
          - { system: windows, runner: windows-2025 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          sparse-checkout: tests # and the top-level files, but no sources that would hide the wheel
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          python-version: "3.14"
          activate-environment: true
      - uses: actions/download-artifact@v6
        with:
          name: wheel-${{ matrix.system }}
          path: dist
      - run: uv pip install --torch-backend cpu --constraint constraints.txt dist/*.whl pytest pytest-timeout hypothesis
      - run: tapestry --version
      - name: Check that the wheel has all kernels
        run: python -c "from swarm.vector import _few_bits, _kernels, _outer"
      - run: python -m tests.portable

  release:
    name: Attach the wheel for Windows to the release
    if: github.event_name == 'release'
    needs: installed
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v6
        with:
          name: wheel-windows
          path: dist
      - run: gh release upload "$GITHUB_REF_NAME" dist/*.whl --repo "$GITHUB_REPOSITORY"
        env:
          GH_TOKEN: ${{ github.token }}
