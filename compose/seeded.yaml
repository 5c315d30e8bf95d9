# For staging.yaml: the config `seed` of the including project takes the place of the tutorial's table.

services:
  mysql1:
    configs: [{source: seed, target: /seed}]
