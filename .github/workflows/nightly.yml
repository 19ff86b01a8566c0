# The checks that are too slow for every push, and the simulators and fuzzers with fresh seeds.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        stage: [package, seeds, mutants, benchmarks, costs, adapters, eviction, large, full, asan_full, cross, newest, clang, portable, free_threaded]
    uses: ./.github/workflows/stages.yml
    with:
      stages: ${{ matrix.stage }}
      timeout-minutes: 300
