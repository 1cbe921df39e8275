name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  format:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/container .ci/run format

  test:
    name: ${{ matrix.stage }}
    needs: format
    strategy:
      fail-fast: false
      matrix:
        stage: [dependencies, workspace, lint, quick]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/container .ci/run ${{ matrix.stage }}

  demo:
    needs: format
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      COMPOSE_FILE: grafana/docker-compose.yml
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker compose up --detach
      - run: scripts/check-demo.sh
      - if: failure()
        run: docker compose logs

  macos:
    needs: format
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup update stable
      - run: cargo build --locked
      - name: Start the server as the README does, and run a command under a lock
        run: |
          cargo run -- serve &
          target/debug/ticketlock lock deploy/web --wait 60s -- echo deploying
          target/debug/ticketlock drain
      - run: cargo test --workspace --no-fail-fast

  tag:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      checks: ${{ steps.list.outputs.checks }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # This fails at once if the tag, the version and the changelog do not agree.
      - run: scripts/publish.py notes
      - id: list
        run: echo "checks=$(scripts/checks.py release --list)" >>"$GITHUB_OUTPUT"

  # The last scheduled run may have tested another commit.
  nightly:
    needs: tag
    uses: ./.github/workflows/tier.yml
    with:
      tier: nightly

  # Together, the checks of the gate would exceed the 14 GB of disk that a runner has.
  release:
    name: ${{ matrix.check }}
    needs: [tag, test, nightly]
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.tag.outputs.checks) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/container scripts/checks.py release "$CHECK"
        env:
          CHECK: ${{ matrix.check }}
      # This check has built the files of the release.
      - uses: actions/upload-artifact@v6
        if: matrix.check == 'package'
        with:
          name: ticketlock-${{ github.ref_name }}
          path: target/package/
          if-no-files-found: error

  # Only this job may write, so that the tests and their dependencies cannot.
  publish:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: ticketlock-${{ github.ref_name }}
          path: target/package/
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: scripts/publish.py files
      - run: scripts/publish.py image
      - run: scripts/publish.py upload
        env:
          GH_TOKEN: ${{ github.token }}
