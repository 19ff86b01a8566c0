# Runs .ci/run on Debian 12, whose etcd and Redis are the versions that the tests compare with.
name: stages
on:
  workflow_call:
    inputs:
      stages:
        description: The stages of .ci/run. The default is the whole gate.
        type: string
        default: ""
      timeout-minutes:
        type: number
        default: 90

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: python:3.14-bookworm
      # The tests mount small file systems, make network namespaces and trace system calls.
      options: --privileged --init --shm-size 2g --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade test builds an earlier release.
      - uses: actions/setup-node@v4
        with:
          node-version-file: .node-version
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - shell: bash
        env:
          STAGES: ${{ inputs.stages }}
        run: |
          git config --global --add safe.directory '*'
          read -ra stages <<<"$STAGES"
          .ci/run "${stages[@]}"
