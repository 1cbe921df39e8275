name: Scheduled checks

on:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      checks: ${{ steps.list.outputs.checks }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "checks=$(scripts/checks.py scheduled --list)" >>"$GITHUB_OUTPUT"

  # Together, the checks would exceed the six hours that a job may take.
  check:
    name: ${{ matrix.check }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.list.outputs.checks) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/checks.py scheduled "$CHECK"
        env:
          CHECK: ${{ matrix.check }}
          INSTALL_PACKAGES: 1
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: ${{ matrix.check }}
          overwrite: true
          path: |
            target/checks/
            target/test-logs/
            tools/fuzz/artifacts/

  table:
    if: always()
    needs: check
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      # With this shell, a failure in a pipe fails the step.
      - shell: bash
        run: scripts/checks.py scheduled --table | sed 's/^/    /' | tee -a "$GITHUB_STEP_SUMMARY"
