name: Feature request
description: A task that primacy should do, or make easier.
labels: [enhancement]
body:
  - type: textarea
    id: task
    attributes:
      label: What do you need to do?
      description: Describe the topology and the task, and how you do it today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: How could it work?
      description: If another tool does this well, name it.
