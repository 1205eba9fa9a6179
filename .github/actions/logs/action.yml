name: logs
description: Uploads the output of the tests, and the logs of the servers that failed tests have left
inputs:
  name:
    description: Distinguishes the logs of different jobs
    required: true
runs:
  using: composite
  steps:
    - run: make failure-logs
      shell: bash
    - uses: actions/upload-artifact@v4
      with:
        name: logs-${{ inputs.name }}
        path: target/failure-logs.tar.gz
        retention-days: 14
