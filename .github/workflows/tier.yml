# Runs each check of a tier in scripts/checks.py as a separate job, and summarizes the results.
name: Test tier

on:
  workflow_call:
    inputs:
      tier:
        type: string
        required: true

env:
  TIER: ${{ inputs.tier }}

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
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - id: list
        run: echo "checks=$(scripts/checks.py "$TIER" --list)" >>"$GITHUB_OUTPUT"

  # Together, the weekly checks would exceed the six hours that a job may take.
  check:
    name: ${{ matrix.check }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.list.outputs.checks) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/container scripts/checks.py "$TIER" "$CHECK"
        env:
          CHECK: ${{ matrix.check }}
      - uses: actions/upload-artifact@v6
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
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # With this shell, a failure in a pipe fails the step.
      - shell: bash
        run: scripts/checks.py "$TIER" --table | sed 's/^/    /' | tee -a "$GITHUB_STEP_SUMMARY"
