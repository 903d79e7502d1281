name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    name: ${{ matrix.part }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [check, quick, newer, computes, real, system]
    # The tests install Debian's packages, and create network namespaces and mounts as root.
    container:
      image: python:${{ matrix.part == 'newer' && '3.15' || '3.14' }}-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          # The compatibility tests run earlier releases, which they take from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root read the checkout's history
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.part }}
