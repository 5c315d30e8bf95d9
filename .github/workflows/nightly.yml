name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        version: [mysql-5.7, mysql-8.0, mysql-9.7, mariadb-11.8] # Each commit tests the two default versions.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/make
        with:
          arguments: test-versions VERSIONS=${{ matrix.version }}

  faults:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        # The number of the run gives each night new seeds.
        arguments:
          - mutants
          - soak SEED=${{ github.run_number }}
          - simulate SEEDS=1000 FROM=${{ github.run_number }}000000
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/make
        with:
          arguments: ${{ matrix.arguments }}
