# ClusterNetworkPolicies: order of rules, policies and tiers, ports, networks and nodes.
# reader.rs describes the format.
namespaces: {blue: {team: blue}, green: {team: green}, red: {team: red}, yellow: {team: yellow}}
pods: {blue/0: {team: blue}, blue/1: {team: blue}, green/0: {team: green}, green/1: {team: green},
  red/0: {team: red}, red/1: {team: red}, yellow/0: {team: yellow}, yellow/1: {team: yellow}}
ports: {web: TCP 80, web-2: TCP 8080, dns: UDP 53, dns-2: UDP 5353,
  sctp: SCTP 9003, sctp-2: SCTP 9005}
cases:

- name: the first rule that matches decides, at its ports
  policies: |
    kind: ClusterNetworkPolicy
    metadata: {name: rules}
    spec:
      tier: TIER
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress:
      - {action: FIRST, from: &blue [{namespaces: {matchLabels: {team: blue}}}]}
      - {action: Accept, from: *blue}
      - {action: Deny, from: *blue}
      - {action: Pass, from: *blue}
      - action: FIRST
        from: &green [{namespaces: {matchLabels: {team: green}}}]
        protocols: [PORT]
      - {action: Deny, from: *green, protocols: [PORT]}
      - {action: Pass, from: *green, protocols: [PORT]}
      - action: Accept
        from: &yellow [{namespaces: {matchLabels: {team: yellow}}}]
        protocols: [PORT]
      - {action: Deny, from: *yellow}
      egress:
      - {action: FIRST, to: *blue}
      - {action: Accept, to: *blue}
      - {action: Deny, to: *blue}
      - {action: Pass, to: *blue}
      - {action: FIRST, to: *green, protocols: [PORT]}
      - {action: Deny, to: *green, protocols: [PORT]}
      - {action: Pass, to: *green, protocols: [PORT]}
      - {action: Accept, to: *yellow, protocols: [PORT]}
      - {action: Deny, to: *yellow}
  verdicts: |
    blue/* FIRST red/*
    red/* FIRST blue/*
    green/* FIRST red/* PORT
    red/* FIRST green/* PORT
    yellow/* -x red/*
    yellow/* -> red/* PORT
    red/* -x yellow/*
    red/* -> yellow/* PORT
  each:
    TIER: &tiers {Admin: '', Baseline: ''}
    FIRST: {Accept: '->', Deny: -x, Pass: '->'}
    PORT:
      '{tcp: {destinationPort: {number: 80}}}': TCP 80
      '{udp: {destinationPort: {number: 53}}}': UDP 53
      '{sctp: {destinationPort: {number: 9003}}}': SCTP 9003
      '{tcp: {destinationPort: {number: 80}}}, {udp: {destinationPort: {number: 53}}}, {sctp: {destinationPort: {number: 9003}}}': TCP 80, UDP 53, SCTP 9003
      '{destinationNamedPort: web}': TCP 80
      '{destinationNamedPort: dns}': UDP 53

- name: the policy with the lowest priority decides first
  policies: |
    kind: ClusterNetworkPolicy
    metadata: {name: deny}
    spec:
      tier: Admin
      priority: 50
      subject: {pods: {namespaceSelector: {matchLabels: {team: red}}, podSelector: {}}}
      ingress:
      - action: Deny
        from: &green
        - pods:
              namespaceSelector: {matchLabels: {team: green}}
              podSelector: {matchLabels: {team: green}}
      egress: [{action: Deny, to: *green}]
    ---
    kind: ClusterNetworkPolicy
    metadata: {name: pass}
    spec:
      tier: Admin
      priority: PRIORITY
      subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {team: red}}}}
      ingress:
      - action: Pass
        from: &green
        - pods:
              namespaceSelector: {matchLabels: {team: green}}
              podSelector: {matchLabels: {team: green}}
      egress: [{action: Pass, to: *green}]
    ---
    kind: ClusterNetworkPolicy
    metadata: {name: accept}
    spec:
      tier: Baseline
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress:
      - action: Accept
        from: &green [{pods: {namespaceSelector: {matchLabels: {team: green}}, podSelector: {}}}]
      egress: [{action: Accept, to: *green}]
  verdicts: |
    green/* PRIORITY red/*
    red/* PRIORITY green/*
  each:
    PRIORITY: {'60': -x, '40': '->'}

- name: Pass leads to the NetworkPolicy
  policies: |
    kind: ClusterNetworkPolicy
    metadata: {name: admin}
    spec:
      tier: Admin
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress: [{action: ACTION, from: &green [{namespaces: {matchLabels: {team: green}}}]}]
      egress: [{action: ACTION, to: *green}]
    ---
    metadata: {name: green-only, namespace: red}
    spec:
      podSelector: {}
      policyTypes: [Ingress, Egress]
      ingress: [{from: &green [{namespaceSelector: {matchLabels: {team: green}}}]}]
      egress: [{to: *green}]
    ---
    kind: ClusterNetworkPolicy
    metadata: {name: baseline}
    spec:
      tier: Baseline
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress: [{action: Deny, from: &green [{namespaces: {matchLabels: {team: green}}}]}]
      egress: [{action: Deny, to: *green}]
  verdicts: |
    * -x red/*
    red/* -x *
    green/* ACTION red/*
    red/* ACTION green/*
  each:
    ACTION: {Deny: -x, Pass: '->'}

- name: without a NetworkPolicy, Pass leads to the baseline
  policies: |
    kind: ClusterNetworkPolicy
    metadata: {name: admin}
    spec:
      tier: Admin
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress: [{action: Pass, from: &green [{namespaces: {matchLabels: {team: green}}}]}]
      egress: [{action: Pass, to: *green}]
    ---
    kind: ClusterNetworkPolicy
    metadata: {name: baseline}
    spec:
      tier: Baseline
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      ingress: [{action: Deny, from: &green [{namespaces: {matchLabels: {team: green}}}]}]
      egress: [{action: Deny, to: *green}]
  verdicts: |
    green/* -x red/*
    red/* -x green/*

- name: networks include pods
  policies: &networks |
    kind: ClusterNetworkPolicy
    metadata: {name: networks}
    spec:
      tier: TIER
      priority: 10
      subject: {namespaces: {matchLabels: {team: red}}}
      egress:
      - {action: Accept, to: [{networks: [NETWORKS]}]}
      - action: Accept
        to:
        - pods:
              namespaceSelector: {matchLabels: {team: green}}
              podSelector: {matchLabels: {team: green}}
      - {action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}]}
  verdicts: |
    red/* -x *
    red/0 -x red/0
    red/1 -x red/1
    red/* -> green/* NETWORKS
  each: &tiers-and-networks
    TIER: *tiers
    # The first pod is blue/0 with 10.32.0.10, the last yellow/1 with 10.32.0.17.
    NETWORKS: {203.0.113.0/24: '', '10.32.0.10/32, 10.32.0.16/32': blue/0 yellow/0}

- name: networks include the pods of a namespace that has lost its label
  namespaces: {green: {team: other}}
  policies: *networks
  verdicts: |
    red/* -x *
    red/0 -x red/0
    red/1 -x red/1
    red/* -> NETWORKS
  each: *tiers-and-networks

- name: nodes
  nodes: [node0, node1]
  policies: |
    kind: ClusterNetworkPolicy
    metadata: {name: nodes}
    spec:
      tier: TIER
      priority: 10
      subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {team: red}}}}
      egress:
      - action: Accept
        to: &nodes [{nodes: {matchLabels: {kubernetes.io/os: linux}}}]
        protocols: [{tcp: {destinationPort: PORTS}}]
      - {action: Pass, to: *nodes, protocols: [{udp: {destinationPort: {number: 53}}}]}
      - action: Deny
        to:
        - pods:
              namespaceSelector: {matchLabels: {team: green}}
              podSelector: {matchLabels: {team: green}}
        - nodes: {matchLabels: {kubernetes.io/os: linux}}
        - networks: [0.0.0.0/0, '::/0']
  verdicts: |
    red/* -x *
    red/0 -x red/0
    red/1 -x red/1
    red/* -> node0 node1 UDP 53, PORTS
  each:
    TIER: *tiers
    PORTS: {'{number: 80}': TCP 80, '{range: {start: 80, end: 8080}}': 'TCP 80, TCP 8080'}
