# Each commit runs all tests, in parallel parts. These workflows only call make, so each job can be repeated locally.
name: commit
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: commit-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/make
        with:
          arguments: lint lint-api lint-deploy site audit

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/make
        with:
          arguments: test

  test-full:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        share: [1, 2, 3, 4, 5, 6, 7]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade test builds the previous release.
      - uses: ./.github/actions/make
        with:
          arguments: test-full TESTS="--share ${{ matrix.share }}/7"
