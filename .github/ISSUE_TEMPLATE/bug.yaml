name: Bug report
description: A cache, the operator or the plugin does not do what the documentation says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        `kubectl mizuya doctor NAME` names the cause and the fix of many faults, so try it first.
        Don't report a vulnerability here: use **Security → Report a vulnerability**.
  - type: textarea
    id: behaviour
    attributes:
      label: What happened, and what did you expect?
      description: Include the exact error message, and the steps that reproduce it if you know them.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >-
        Run `kubectl mizuya report NAME` and attach the archive. It reads no Secrets and no cached data, but contains
        labels, key prefixes, and the names and addresses of pods, machines and users. Check it first, because issues
        are public. Without Kubernetes, paste the nodes' logs and their settings without passwords.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Mizuya version
      description: The image tag or the commit.
    validations:
      required: true
  - type: input
    id: platform
    attributes:
      label: Kubernetes version, distribution and network plugin
  - type: input
    id: client
    attributes:
      label: Client library and version
      description: Also say whether it uses cluster mode or TLS.
