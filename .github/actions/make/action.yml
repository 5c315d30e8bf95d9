name: make
description: Run make as root, with the servers of earlier runs. Tests of networks and disks need root, and no test may skip.
inputs:
  arguments:
    description: Targets and variables, as in a shell.
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
    - uses: actions/cache@v4
      with:
        path: .cache
        key: lab-${{ github.job }}-${{ hashFiles('lab/distribution.py', 'lab/packages.py', 'lab/stores.py') }}
    - shell: bash
      run: sudo env "PATH=$PATH" PYTEST_ADDOPTS=--no-skips make ${{ inputs.arguments }}
    - if: always() # Later steps do not run as root.
      shell: bash
      run: sudo chown --recursive "$USER" .
