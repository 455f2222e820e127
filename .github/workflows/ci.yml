# Runs the checks and tests that every change must pass.
name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    uses: ./.github/workflows/run-as-root.yml
    with:
      command: REMUDA_ROCKSDB=prebuilt .ci/run && make test-deployments
      timeout-minutes: 120
