# Staging for your project, which includes this file: docs/how-to/staging.md. It has three nodes of five containers.

include:
  - path: [../compose.yaml, ../compose.topology.yaml, seeded.yaml]
