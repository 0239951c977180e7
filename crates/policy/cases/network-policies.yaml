# NetworkPolicies: selected pods, peers, ports, several policies for a pod, and new labels and pods.
# reader.rs describes the format.
namespaces: {x: {ns: x}, y: {ns: y}, z: {ns: z}}
pods: {x/a: {pod: a}, x/b: {pod: b}, x/c: {pod: c}, y/a: {pod: a}, y/b: {pod: b}, y/c: {pod: c},
  z/a: {pod: a}, z/b: {pod: b}, z/c: {pod: c}}
ports: {serve-80-tcp: TCP 80, serve-80-udp: UDP 80, serve-80-sctp: SCTP 80,
  serve-81-tcp: TCP 81, serve-81-udp: UDP 81, serve-81-sctp: SCTP 81}
cases:

- name: ports of a rule
  policies: &base |
    metadata: {name: base, namespace: NAMESPACE}
    spec:
      podSelector: SELECTOR
      policyTypes: [Ingress, Egress]
      ingress:
      - from:
        - namespaceSelector: {matchExpressions: [{key: ns, operator: In, values: [x, y]}]}
          podSelector: {matchExpressions: [{key: pod, operator: In, values: [b, c]}]}
        ports: [PORT]
      egress:
      - to:
        - namespaceSelector: {matchExpressions: [{key: ns, operator: In, values: [y, z]}]}
          podSelector: {matchExpressions: [{key: pod, operator: In, values: [a, b]}]}
        ports: [PORT]
  verdicts: &base-verdicts |
    * -x NAMESPACE/SELECTOR
    x,y/b,c -> NAMESPACE/SELECTOR PORT
    NAMESPACE/SELECTOR -x *
    NAMESPACE/SELECTOR -> y,z/a,b PORT
  each:
    NAMESPACE: &x {x: x}
    SELECTOR: &a {'{matchLabels: {pod: a}}': a}
    PORT:
      '': ''
      '{}': TCP 80, TCP 81
      '{port: 80}': TCP 80
      '{port: 81}': TCP 81
      '{protocol: TCP}': TCP 80, TCP 81
      '{protocol: TCP, port: 80}': TCP 80
      '{protocol: TCP, port: 81}': TCP 81
      '{protocol: UDP}': UDP 80, UDP 81
      '{protocol: UDP, port: 80}': UDP 80
      '{protocol: UDP, port: 81}': UDP 81
      '{protocol: SCTP}': SCTP 80, SCTP 81
      '{protocol: SCTP, port: 80}': SCTP 80
      '{protocol: SCTP, port: 81}': SCTP 81
      '{protocol: TCP, port: serve-80-tcp}': TCP 80
      '{protocol: TCP, port: serve-81-tcp}': TCP 81
      '{protocol: UDP, port: serve-80-udp}': UDP 80
      '{protocol: UDP, port: serve-81-udp}': UDP 81
      '{protocol: SCTP, port: serve-80-sctp}': SCTP 80
      '{protocol: SCTP, port: serve-81-sctp}': SCTP 81
      '{protocol: TCP, port: 53, endPort: 80}': TCP 80
      '{protocol: TCP, port: 53, endPort: 84}': TCP 80, TCP 81
      '{protocol: UDP, port: 53, endPort: 80}': UDP 80
      '{protocol: UDP, port: 53, endPort: 84}': UDP 80, UDP 81
      '{protocol: SCTP, port: 53, endPort: 80}': SCTP 80
      '{protocol: SCTP, port: 53, endPort: 84}': SCTP 80, SCTP 81
      '{}, {port: 80}': TCP 80, TCP 81
      '{}, {port: serve-80-tcp}': TCP 80, TCP 81
      '{}, {protocol: UDP}': TCP 80, TCP 81, UDP 80, UDP 81
      '{port: 80}, {port: 81}': TCP 80, TCP 81
      '{port: 80}, {port: serve-81-tcp}': TCP 80, TCP 81
      '{port: 80}, {protocol: UDP, port: serve-81-udp}': TCP 80, UDP 81
      '{protocol: UDP, port: 80}, {protocol: UDP, port: serve-81-udp}': UDP 80, UDP 81

- name: ports that no pod has, or only for another protocol
  policies: *base
  verdicts: |
    * -x x/a
    x/a -x *
  each:
    NAMESPACE: *x
    SELECTOR: *a
    PORT:
      '{protocol: TCP, port: 7981}': ''
      '{protocol: TCP, port: serve-7981-udp}': ''
      '{protocol: TCP, port: serve-81-udp}': ''

- name: namespace of the policy
  policies: *base
  verdicts: *base-verdicts
  each:
    NAMESPACE: {x: x, y: y, z: z}
    SELECTOR: *a
    PORT: &80 {'{port: 80}': TCP 80}

- name: pods that the policy selects
  policies: *base
  verdicts: *base-verdicts
  each:
    NAMESPACE: *x
    SELECTOR:
      '{}': '*'
      '{matchLabels: {pod: a}}': a
      '{matchExpressions: [{key: pod, operator: In, values: [a, b]}]}': a,b
    PORT: *80

- name: peers of a rule
  policies: |
    metadata: {name: peers, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [PEER, OTHER], ports: [{port: 80}]}]
      egress: [{to: [PEER, OTHER], ports: [{port: 80}]}]
  verdicts: |
    * -x x/a
    x/a -x *
    PEER OTHER -> x/a TCP 80
    x/a -> PEER OTHER TCP 80
  each:
    PEER: &peers
      '{podSelector: {}}': x/*
      '{podSelector: {matchLabels: {pod: c}}}': x/c
      '{namespaceSelector: {}}': '*'
      '{namespaceSelector: {}, podSelector: {}}': '*'
      '{namespaceSelector: {}, podSelector: {matchLabels: {pod: c}}}': '*/c'
      '{namespaceSelector: {matchLabels: {ns: x}}}': x/*
      '{namespaceSelector: {matchLabels: {ns: x}}, podSelector: {}}': x/*
      '{namespaceSelector: {matchLabels: {ns: x}}, podSelector: {matchLabels: {pod: c}}}': x/c
      '{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: z}}}': z/*
      # The pods have the addresses from 10.32.0.10 on, in the order above.
      '{ipBlock: {cidr: 10.32.0.0/24}}': '*'
      '{ipBlock: {cidr: 10.32.0.0/24, except: [10.32.0.16/28]}}': x,y/*
    OTHER: *peers

- name: peers that are no pods
  policies: |
    metadata: {name: nobody, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: b}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [NOBODY]}]
      egress: [{to: [NOBODY]}]
  verdicts: |
    * -x x/b
    x/b -x *
  each:
    NOBODY: &nobody
      '{ipBlock: {cidr: 0.0.0.0/31}}': ''
      '{namespaceSelector: {matchLabels: {ns: none}}}': ''

- name: any peer
  policies: |
    metadata: {name: anybody, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [], ports: [{port: 80}]}]
      egress: [{to: [], ports: [{port: 80}]}]
  verdicts: |
    * -x x/a
    x/a -x *
    * -> x/a TCP 80
    x/a -> * TCP 80

- name: no rules, or one for everything
  policies: |
    metadata: {name: rules, namespace: x}
    spec: {podSelector: SELECTOR, policyTypes: [Ingress, Egress], ingress: RULES, egress: RULES}
  verdicts: |
    * RULES x/SELECTOR
    x/SELECTOR RULES *
  each:
    SELECTOR: {'{}': '*', '{matchLabels: {pod: a}}': a}
    RULES: {'[]': -x, '[{}]': '->'}

- name: a policy for one direction leaves the other alone
  policies: |
    metadata: {name: incoming, namespace: x}
    spec: {podSelector: {}, policyTypes: [Ingress], ingress: RULES}
  verdicts: '* RULES x/*'
  each:
    RULES: {'[]': -x, '[{}]': '->'}

- name: both sides must allow a connection
  policies: |
    metadata: {name: client, namespace: x}
    spec: {podSelector: {matchLabels: {pod: b}}, policyTypes: [Egress], egress: CLIENT}
    ---
    metadata: {name: server, namespace: y}
    spec: {podSelector: {matchLabels: {pod: c}}, policyTypes: [Ingress], ingress: SERVER}
  verdicts: |
    CLIENT
    SERVER
  each:
    CLIENT: {'[]': x/b -x *, '[{}]': ''}
    SERVER: {'[]': '* -x y/c', '[{}]': ''}

- name: a client's policy counts, whatever the server accepts
  policies: |
    metadata: {name: client, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      policyTypes: [Egress]
      egress:
      - to: [{namespaceSelector: {matchLabels: {ns: y}}, podSelector: {matchLabels: {pod: a}}}]
    ---
    metadata: {name: server, namespace: y}
    spec:
      podSelector: {matchExpressions: [{key: pod, operator: In, values: [a, b]}]}
      ingress:
      - from: [{namespaceSelector: {matchLabels: {ns: x}}, podSelector: {matchLabels: {pod: a}}}]
  verdicts: |
    * -x y/a,b
    x/a -x *
    x/a -> y/a

- name: a policy cannot forbid what another allows
  policies: |
    metadata: {name: nothing, namespace: x}
    spec: {podSelector: {matchLabels: {pod: b}}, policyTypes: [Ingress, Egress]}
    ---
    metadata: {name: nobody, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: b}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [NOBODY]}]
      egress: [{to: [NOBODY]}]
    ---
    metadata: {name: everybody, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: b}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [EVERYBODY]}]
      egress: [{to: [EVERYBODY]}]
  each:
    NOBODY: *nobody
    EVERYBODY: {'': '', '{namespaceSelector: {}}': '', '{ipBlock: {cidr: 0.0.0.0/0}}': ''}

- name: rules of several policies add up
  policies: |
    metadata: {name: one, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}], ports: [{port: 81}]}]
    ---
    metadata: {name: two, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}], ports: [{port: PORT}]}]
  verdicts: |
    * -x x/a
    y/* -> x/a PORT
  each:
    PORT: {'81': TCP 81, '80': 'TCP 80, TCP 81'}

- name: each direction has its own peers and ports
  policies: |
    metadata: {name: directions, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      policyTypes: [Ingress, Egress]
      ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}]
      egress: [{ports: [{port: 80}, {protocol: UDP, port: 53}]}]
  verdicts: |
    * -x x/a
    x/b -> x/a
    x/a -x *
    x/a -> * TCP 80

- name: namespaces whose label has another value
  policies: |
    metadata: {name: others, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      ingress:
      - from:
        - namespaceSelector: {matchExpressions: [{key: ns, operator: NotIn, values: [x]}]}
          podSelector: {matchExpressions: [{key: pod, operator: In, values: [b, c]}]}
  verdicts: |
    * -x x/a
    y,z/b,c -> x/a

# The cluster changes, and the policies stay.
- name: labels that no pod or namespace has
  policies: &new-label |
    metadata: {name: labelled, namespace: x}
    spec:
      podSelector: {matchLabels: {pod: a}}
      ingress: [{from: [PEER], ports: [PORT]}]
  verdicts: '* -x x/a'
  each: &labelled
    PEER:
      '{namespaceSelector: {matchLabels: {new: label}}}': z/*
      '{podSelector: {matchLabels: {new: label}}}': x/b
      '{podSelector: {matchLabels: {new: label}}, namespaceSelector: {matchExpressions: [{key: ns, operator: In, values: [y, z]}]}}': y/b
    PORT: {'': '', '{port: 80}': TCP 80}

- name: labels that pods and a namespace get
  namespaces: {z: {ns: z, new: label}}
  pods: {x/b: {pod: b, new: label}, y/b: {pod: b, new: label}}
  policies: *new-label
  verdicts: |
    * -x x/a
    PEER -> x/a PORT
  each: *labelled

- name: a policy that selects no pod
  policies: &isolated |
    metadata: {name: isolated, namespace: x}
    spec: {podSelector: {matchLabels: {target: isolated}}}

- name: a pod that gets the label that a policy selects
  pods: {x/a: {target: isolated}}
  policies: *isolated
  verdicts: '* -x x/a'

- name: new pods and a new namespace
  namespaces: {y-2: {ns: y}}
  pods: {x/d: {pod: d}, y-2/a: {pod: a}, y-2/b: {pod: b}}
  policies: *base
  verdicts: |
    * -x x/a
    x,y,y-2/b,c -> x/a TCP 80
    x/a -x *
    x/a -> y,y-2,z/a,b TCP 80
  each: {NAMESPACE: *x, SELECTOR: *a, PORT: *80}

- name: a named port and a new namespace
  namespaces: {w: {ns: w}}
  pods: {w/a: {pod: a}}
  policies: |
    metadata: {name: named, namespace: x}
    spec: {podSelector: {}, ingress: [{ports: [{port: serve-81-tcp}]}]}
  verdicts: |
    * -x x/*
    * -> x/* TCP 81

- name: no policies
