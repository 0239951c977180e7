name: Bug report
description: Something does not work as the manual says
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. Use **Security**, then **Report a vulnerability**.
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: What did you do, what did you expect, and what happened instead?
    validations:
      required: true
  - type: input
    id: platform
    attributes:
      label: Version and platform
      description: The output of `weft version`, and where weft runs.
      placeholder: weft 0.5.0, k3s 1.33 on Debian 12
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: |
        Run one of these on an affected node while the problem lasts, and drop the archive here.

        - On a host: `sudo weft report - > weft-report.tar.gz`
        - In Kubernetes: `kubectl weft report --on NODE`, or `kubectl -n kube-system exec POD -- weft report - > weft-report.tar.gz`

        It holds no password, token or key. It does hold addresses, names of nodes and pods, and
        firewall rules, and this issue is public. If the pod crashes, paste the output of
        `kubectl -n kube-system logs --previous POD` instead.
