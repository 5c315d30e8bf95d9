name: Bug report
description: primacy acted wrongly, did not act, or reported something false. For a vulnerability, read SECURITY.md instead.
labels: [bug]
body:
  - type: textarea
    id: events
    attributes:
      label: What happened, and what did you expect?
      description: Include the times, and whether writes stopped or data was lost.
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `primacy --version`, and the versions of the servers.
      placeholder: primacy 0.2.0, MySQL 8.4.2
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Status and history
      description: The output of `primacy status --full` and `primacy history`. It has host names, but no passwords.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Logs
      description: The lines of `journalctl --unit 'primacy@*'` around that time, from the node that was the leader.
      render: text
