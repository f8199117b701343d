name: Feature request
description: A command, a setting or an integration is missing.
labels: [enhancement]
body:
  - type: textarea
    id: goal
    attributes:
      label: What are you trying to do?
      description: For a missing Redis command, name the library or application that sends it.
    validations:
      required: true
  - type: textarea
    id: workaround
    attributes:
      label: How do you do it today?
  - type: textarea
    id: proposal
    attributes:
      label: What would you like to write?
      description: For example, a few lines of a CacheCluster, or a command with its reply.
