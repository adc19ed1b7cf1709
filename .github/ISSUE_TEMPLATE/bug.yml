name: Bug report
description: kvorum gives a wrong result, fails, or differs from its manual.
body:
  - type: markdown
    attributes:
      value: >-
        Reports are public, so remove tokens, private keys and personal data. For a vulnerability,
        follow SECURITY.md instead.
  - type: textarea
    id: steps
    attributes:
      label: How to reproduce it
      description: The smallest program or the commands that show the fault.
    validations:
      required: true
  - type: textarea
    id: result
    attributes:
      label: What you expected, and what happened
      description: Include the complete error message.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: >-
        The versions of the client and the nodes, of Python or Node.js, and of the operating system.
        If an earlier version of kvorum worked, name it.
    validations:
      required: true
  - type: textarea
    id: store
    attributes:
      label: The store
      description: >-
        Memory, a directory or a cluster. For a cluster, add the output of `kvorum status`, and the
        logs of the nodes from the time of the fault.
