# Builds and tests the wheels ([tool.cibuildwheel] in pyproject.toml) and the source distribution. A tag attaches them
# to a release on GitHub, if the gate and every nightly stage pass too.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    uses: ./.github/workflows/stages.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  wheels:
    runs-on: ${{ matrix.target.os }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        python: [cp314, cp314t, cp315, cp315t]
        target:
          - { os: ubuntu-latest, tag: manylinux_x86_64 }
          - { os: ubuntu-latest, tag: musllinux_x86_64 }
          - { os: ubuntu-24.04-arm, tag: manylinux_aarch64 }
          - { os: ubuntu-24.04-arm, tag: musllinux_aarch64 }
          - { os: macos-15-intel, tag: macosx_x86_64 }
          - { os: macos-latest, tag: macosx_arm64 }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install cibuildwheel
      - run: python -m cibuildwheel --output-dir dist --only ${{ matrix.python }}-${{ matrix.target.tag }}
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.python }}-${{ matrix.target.tag }}
          path: dist/*.whl

  sdist:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install build
      - run: python -m build --sdist
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: test -f "dist/nokv-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: sdist
          path: dist/*.tar.gz

  # Nothing is uploaded to a package index, because the name `nokv` belongs to another project's package.
  publish:
    if: github.ref_type == 'tag'
    needs: [gate, nightly, wheels, sdist]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*.tar.gz --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
