# Alerts that need a human. They stay silent in a healthy cluster and while routers are updated: a
# router is away for seconds, and each rule waits for minutes.
#
# No rule adds up all of weft_drops_total, because some reasons are normal: `no_peer` counts a few
# frames in each new cluster, and `policy_*` what policies deny.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
spec:
  groups:
    - name: weft
      rules:
        - alert: WeftNodeUnreachable
          # Once for each node, however many others miss it. A node that was removed has no series.
          # In a large cluster, a link that works may have none, so most nodes must report it.
          expr: |
            max by (peer) (weft_link_up) == 0
              and count by (peer) (weft_link_up) * 2 > scalar(count(weft_peers_omitted > 0) or vector(0))
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: 'No node reaches the router of {{ $labels.peer }}'
            description: '`weft status` on any other node gives the reason. If the node is permanently gone, delete its Node, or run `weft rmpeer {{ $labels.peer }}` and `weft forget` for its address.'
        - alert: WeftLinkDown
          # Only links that were down all the time: an update restarts one router after the other.
          expr: |
            count by (instance) (
              max_over_time(weft_link_up[10m]) == 0 unless on (peer) (
                max by (peer) (weft_link_up) == 0
                  and count by (peer) (weft_link_up) * 2 > scalar(count(weft_peers_omitted > 0) or vector(0))
              )
            ) > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }} does not reach all nodes that others reach ({{ $value }} missing)'
            description: 'A link needs TCP 6783 in one direction, and UDP 6783 and 6784 in both. `weft status` on the node names each unreachable one with the reason.'
        - alert: WeftConnectionsFail
          # Once for each server and port, however many nodes have clients.
          expr: max by (server) (weft_connection_failure_ratio) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: 'Up to {{ $value | humanizePercentage }} of the connections to {{ $labels.server }} fail'
            description: '`weft status --all` names the clients, and shows the evidence.'
        - alert: WeftLinkDegraded
          expr: sum by (instance) (weft_peers{state="degraded"}) > 0
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }} has degraded links ({{ $value }})'
            description: 'They lose packets or only carry small ones. `weft status links` on the node shows each path with its loss and MTU.'
        - alert: WeftLinkLoss
          # Each value covers 32 probes, so a few percent only show in the average.
          expr: count by (instance) (avg_over_time(weft_link_loss_ratio[10m]) > 0.02) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }} has links that lose packets steadily ({{ $value }})'
            description: '`weft status --all` names the node that they share, and a pod that fills them.'
        - alert: WeftNotReady
          expr: weft_ready == 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }} is not ready'
            description: 'Pods cannot be attached there, or reach no other node. `weft status` on the node gives the reason and the remedy.'
        - alert: WeftPacketsLost
          # Full queues drop a few packets whenever TCP looks for the limit, so only a lasting part
          # of the traffic counts. In a large cluster, only the TAP counts the frames of all links.
          expr: |
            sum by (instance) (rate(weft_drops_total{reason=~"tap_queue_full|tap_refused|underlay_busy|underlay_queue_full"}[10m]))
              > 0.01 * sum by (instance) (rate(weft_link_frames_total[10m]))
              > 0.01 * sum by (instance) (rate(weft_tap_rx_frames_total[10m]) + rate(weft_tap_tx_frames_total[10m])) > 1
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }} loses more than 1 % of the packets between nodes'
            description: 'Pods or peers send faster than the router forwards. `weft status -v` on the node counts the packets by reason. If `weft status links` does not show `direct` or `kernel vxlan`, it says why the router has to carry the traffic.'
        - alert: WeftAddressesLow
          expr: sum(weft_ipam_addresses{state="free"}) < 0.1 * sum(weft_ipam_addresses)
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: 'Less than 10 % of the pods'' addresses are free'
            description: '`weft status ipam` shows which node owns them. Addresses of nodes that are permanently gone become free when their Node is deleted, or by `weft rmpeer`.'
        - alert: WeftMetricsMissing
          expr: absent(weft_build_info)
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: 'Prometheus gets no metrics of weft'
            description: 'No other alert of weft works meanwhile. Prometheus must reach TCP 6782 of the nodes.'

    # One alert for each condition. This group is generated from the program.
    - name: weft-conditions
      rules:
        - alert: WeftKubernetesApi
          expr: weft_conditions{condition="kubernetes_api"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: kubernetes api'
            description: 'requests to the API server have failed for 30 s, so new and deleted Nodes go unnoticed. In a new cluster, the router may be waiting for kube-proxy. `weft status` on the node has the details.'
        - alert: WeftPacketRules
          expr: weft_conditions{condition="packet_rules"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot reach the outside'
            description: 'the kernel refuses the nftables rules for masquerading and the spoof guard. `weft status` on the node has the details.'
        - alert: WeftKernelFeature
          expr: weft_conditions{condition="kernel_feature"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: kernel feature'
            description: 'the kernel lacks a feature, so a function of weft is off. See docs/kernel.md. `weft status` on the node has the details.'
        - alert: WeftHostDisplaced
          expr: weft_conditions{condition="host_displaced"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: host displaced'
            description: 'weft hides or replaces something that this machine uses, such as a name server inside the range, a route or a port. `weft status` on the node has the details.'
        - alert: WeftForwardingBlocked
          expr: weft_conditions{condition="forwarding_blocked"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: the host''s firewall blocks pods'
            description: 'a host firewall drops pods'' packets. `weft status` on the node has the details.'
        - alert: WeftInputBlocked
          expr: weft_conditions{condition="input_blocked"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: input blocked'
            description: 'a host firewall drops pods'' packets to their own node, such as DNS queries. `weft status` on the node has the details.'
        - alert: WeftForwardingOff
          expr: weft_conditions{condition="forwarding_off"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: this machine does not forward packets of pods'
            description: 'IP forwarding is off, and the router cannot turn it on. `weft status` on the node has the details.'
        - alert: WeftBridgeLost
          expr: weft_conditions{condition="bridge_lost"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods are cut off from the bridge'
            description: 'another program has changed or removed the bridge, and the router cannot restore it. `weft status` on the node has the details.'
        - alert: WeftPortLost
          expr: weft_conditions{condition="port_lost"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: a pod is cut off from the bridge'
            description: 'another program has changed a pod''s bridge port, and the router cannot restore it. `weft status` on the node has the details.'
        - alert: WeftRouteTaken
          expr: weft_conditions{condition="route_taken"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: this node and its pods do not reach each other'
            description: 'another program, such as a VPN client, routes the range away from the bridge. `weft status` on the node has the details.'
        - alert: WeftRouteTable
          expr: weft_conditions{condition="route_table"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: other networks may not reach pods'
            description: 'the kernel refuses a route in `--route-table`. `weft status` on the node has the details.'
        - alert: WeftAddressAnnotation
          expr: weft_conditions{condition="address_annotation"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: address annotation'
            description: 'a pod''s address contradicts its own or its Namespace''s annotations. Recreate it. `weft status` on the node has the details.'
        - alert: WeftPodsCutOff
          expr: weft_conditions{condition="pods_cut_off"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods of this node are cut off'
            description: 'health checks fail between this node and its pods, or among its pods. `weft status` on the node has the details.'
        - alert: WeftOutsideCutOff
          expr: weft_conditions{condition="outside_cut_off"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot reach other machines'
            description: 'health checks from this node''s pods to machines outside the overlay fail. `weft status` on the node has the details.'
        - alert: WeftEgressStopped
          expr: weft_conditions{condition="egress_stopped"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods of a Namespace cannot reach the outside'
            description: 'a Namespace''s annotation `weft/egress` is invalid, or none of its gateways works. Run `weft status egress`. `weft status` on the node has the details.'
        - alert: WeftEgressRoutes
          expr: weft_conditions{condition="egress_routes"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot reach their gateways or other nodes'
            description: 'the kernel refuses the routes or routing rules of `weft/egress` or `--pods-to-nodes`. `weft status` on the node has the details.'
        - alert: WeftNodeCutOff
          expr: weft_conditions{condition="node_cut_off"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods of another node cannot be reached'
            description: 'health checks to a peer fail, although its link is up. `weft status` on the node has the details.'
        - alert: WeftPathMtu
          expr: weft_conditions{condition="path_mtu"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: path mtu'
            description: 'the network to a peer cannot carry full-size packets. Raise its MTU, or lower `WEFT_MTU` on all nodes. `weft status` on the node has the details.'
        - alert: WeftPodUnknown
          expr: weft_conditions{condition="pod_unknown"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: a pod is isolated'
            description: 'a pod''s record in the state directory is lost, so policies isolate the pod. Recreate it. `weft status` on the node has the details.'
        - alert: WeftBridgeNetfilter
          expr: weft_conditions{condition="bridge_netfilter"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot use Services'
            description: 'the kernel module `br_netfilter` is missing. Services between pods fail, and pods that a policy selects are cut off. `weft status` on the node has the details.'
        - alert: WeftConntrackNearlyFull
          expr: weft_conditions{condition="conntrack_nearly_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: conntrack nearly full'
            description: 'the conntrack table is 90 % full. Find the pod that fills it, or raise the limit, also in kube-proxy''s `conntrack.maxPerCore`. `weft status` on the node has the details.'
        - alert: WeftConntrackFull
          expr: weft_conditions{condition="conntrack_full"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some new connections fail'
            description: 'the conntrack table is full. See `conntrack_nearly_full`. `weft status` on the node has the details.'
        - alert: WeftConntrackClashes
          expr: weft_conditions{condition="conntrack_clashes"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: conntrack clashes'
            description: 'conntrack has room, but keeps dropping new connections, as when source NAT gives two of them one port (`insert_failed` in `conntrack -S`). `weft status` on the node has the details.'
        - alert: WeftBridgeNearlyFull
          expr: weft_conditions{condition="bridge_nearly_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: bridge nearly full'
            description: '90 % of the bridge''s ports are in use. `weft status` on the node has the details.'
        - alert: WeftBridgeFull
          expr: weft_conditions{condition="bridge_full"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: new pods cannot start'
            description: 'the bridge has no free port. `weft status` on the node has the details.'
        - alert: WeftNeighboursNearlyFull
          expr: weft_conditions{condition="neighbours_nearly_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: neighbours nearly full'
            description: 'the neighbour table is nearly full, or too small for the cluster, and the router has not enlarged it. `weft status` on the node has the details.'
        - alert: WeftNeighboursFull
          expr: weft_conditions{condition="neighbours_full"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some packets are lost'
            description: 'the neighbour table has refused entries, so packets were lost. `weft status` on the node has the details.'
        - alert: WeftIpamBlocks
          expr: weft_conditions{condition="ipam_blocks"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: ipam blocks'
            description: '90 % of the range''s blocks are taken. `weft status` on the node has the details.'
        - alert: WeftPoliciesNotEnforced
          expr: weft_conditions{condition="policies_not_enforced"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: network policies are not enforced'
            description: 'the kernel refuses the rules of network policies, or lacks a feature that they need. The last rules stay, and new pods cannot start. `weft status` on the node has the details.'
        - alert: WeftPoliciesUnreadable
          expr: weft_conditions{condition="policies_unreadable"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: network policies cannot be read'
            description: 'RBAC hides policies, namespaces or pods. Apply `deploy/weft.yaml` again. `weft status` on the node has the details.'
        - alert: WeftPoliciesWaiting
          expr: weft_conditions{condition="policies_waiting"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: new containers wait for their policies'
            description: 'containers are kept from the network, because the router has not read or cannot enforce their policies. The message says why. `weft status` on the node has the details.'
        - alert: WeftPoliciesWithoutLabels
          expr: weft_conditions{condition="policies_without_labels"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: new pods are isolated'
            description: 'new pods are isolated until the API server delivers their labels. `weft status` on the node has the details.'
        - alert: WeftPoliciesUnguarded
          expr: weft_conditions{condition="policies_unguarded"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: policies unguarded'
            description: 'pods can evade policies with forged addresses, or would be open if another program deleted the rules. The message has the remedy. `weft status` on the node has the details.'
        - alert: WeftPolicyRecordsFull
          expr: weft_conditions{condition="policy_records_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: policy records full'
            description: 'pods with policies have so many connections that some would not survive a flush of conntrack. `weft status` on the node has the details.'
        - alert: WeftPolicyProblem
          expr: weft_conditions{condition="policy_problem"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: policy problem'
            description: 'a policy does not apply as written. The message says which part. `weft status` on the node has the details.'
        - alert: WeftPolicyTooLarge
          expr: weft_conditions{condition="policy_too_large"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: a network policy is too large to be enforced'
            description: 'a policy has too many address blocks or ports, so it allows nothing. `weft status` on the node has the details.'
        - alert: WeftPolicyLookups
          expr: weft_conditions{condition="policy_lookups"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot reach the DNS names that policies allow'
            description: 'policies by DNS name deny too much: the router cannot read DNS answers, knows no resolver, or has no room for a pod''s answers. `weft status` on the node has the details.'
        - alert: WeftPolicyFiles
          expr: weft_conditions{condition="policy_files"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some network policies cannot be read'
            description: 'a file in `--policies` is invalid, unreadable or misnamed. `weft status` on the node has the details.'
        - alert: WeftPoliciesDiffer
          expr: weft_conditions{condition="policies_differ"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: policies differ'
            description: 'this host does not enforce the admin''s policies as they are, or ignores files of its own. The message has the remedy. `weft status` on the node has the details.'
        - alert: WeftPodsNotAnnounced
          expr: weft_conditions{condition="pods_not_announced"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: pods not announced'
            description: 'this node has too many pods or labels to announce, so its peers'' policies do not know some pods. `weft status` on the node has the details.'
        - alert: WeftForwardingUnclear
          expr: weft_conditions{condition="forwarding_unclear"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: forwarding unclear'
            description: 'a host firewall may drop pods'' packets: the router cannot read its rules, or cannot add an exception. `weft status` on the node has the details.'
        - alert: WeftRangeInUse
          expr: weft_conditions{condition="range_in_use"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods cannot reach another network of this machine'
            description: 'the range overlaps another network, a node''s address or the Service range. `weft status` on the node has the details.'
        - alert: WeftClusterCidr
          expr: weft_conditions{condition="cluster_cidr"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: cluster cidr'
            description: 'kube-proxy''s `clusterCIDR` is not weft''s range, so Services hide clients'' addresses from policies. `weft status` on the node has the details.'
        - alert: WeftIpv6Missing
          expr: weft_conditions{condition="ipv6_missing"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods get no IPv6 addresses'
            description: 'the range is dual-stack, but the kernel has no IPv6. `weft status` on the node has the details.'
        - alert: WeftIpv6Range
          expr: weft_conditions{condition="ipv6_range"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some pods do not reach each other over IPv6'
            description: 'a peer or a local pod has another IPv6 range. `weft status` on the node has the details.'
        - alert: WeftIpv6Mtu
          expr: weft_conditions{condition="ipv6_mtu"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some pods lose large packets'
            description: 'some pods have an MTU below IPv6''s 1280. Recreate them. `weft status` on the node has the details.'
        - alert: WeftCniInstall
          expr: weft_conditions{condition="cni_install"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: the CNI plugin cannot be installed'
            description: 'a CNI directory is full, read-only or hangs, or another network''s configuration sorts first. If the plugin was removed, restart the router''s pod. `weft status` on the node has the details.'
        - alert: WeftCniChain
          expr: weft_conditions{condition="cni_chain"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: new pods cannot start'
            description: 'a plugin in `10-weft.conflist` is missing or incompatible. Install, symlink or update it, or remove its entry. `weft status` on the node has the details.'
        - alert: WeftPodsStranded
          expr: weft_conditions{condition="pods_stranded"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods have lost their former network'
            description: 'running pods have addresses of a network that is gone. Recreate them. `weft status` on the node has the details.'
        - alert: WeftMigration
          expr: weft_conditions{condition="migration"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: migration'
            description: 'a migration from another pod network is stuck, or pods use another network outside of a migration. `weft status` on the node has the details.'
        - alert: WeftHostPorts
          expr: weft_conditions{condition="host_ports"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: a pod''s hostPort does not work'
            description: 'a pod''s port cannot be published. `weft status` on the node has the details.'
        - alert: WeftDockerNetwork
          expr: weft_conditions{condition="docker_network"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: Docker''s containers cannot use the network'
            description: 'Docker refuses weft''s network. `--docker off` leaves Docker alone. `weft status` on the node has the details.'
        - alert: WeftDockerApi
          expr: weft_conditions{condition="docker_api"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: docker api'
            description: 'Docker does not answer, so new containers lack names and policies. `weft status` on the node has the details.'
        - alert: WeftDockerOutdated
          expr: weft_conditions{condition="docker_outdated"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: docker outdated'
            description: 'Docker''s network has another MTU than weft, was not created by weft, or needs `weft protect-docker`. `weft status` on the node has the details.'
        - alert: WeftDockerFull
          expr: weft_conditions{condition="docker_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: docker full'
            description: 'Docker has no free address on this host. `weft status` on the node has the details.'
        - alert: WeftDockerAddress
          expr: weft_conditions{condition="docker_address"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: a container is cut off'
            description: 'a container has lost its interface, or has an address that it may not use. `weft status` on the node has the details.'
        - alert: WeftNames
          expr: weft_conditions{condition="names"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: containers do not find each other by name'
            description: 'the router cannot answer DNS queries: another program has its port, or the kernel refuses its rules. `weft status` on the node has the details.'
        - alert: WeftNameAmbiguous
          expr: weft_conditions{condition="name_ambiguous"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: name ambiguous'
            description: 'a lookup has failed because several Compose projects have the name. `weft status` on the node has the details.'
        - alert: WeftNamesInexact
          expr: weft_conditions{condition="names_inexact"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: names inexact'
            description: 'the router cannot serve DNS inside Docker''s containers, so only unique names are reliable. `weft status` on the node has the details.'
        - alert: WeftContainerTwice
          expr: weft_conditions{condition="container_twice"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: container twice'
            description: 'a Compose container runs on two hosts, often because of `depends_on`. `weft status` on the node has the details.'
        - alert: WeftMtuTooLarge
          expr: weft_conditions{condition="mtu_too_large"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: mtu too large'
            description: 'the pod MTU does not fit the underlay. With `WEFT_MTU` set, the node is not ready. `weft status` on the node has the details.'
        - alert: WeftMtuMismatch
          expr: weft_conditions{condition="mtu_mismatch"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: mtu mismatch'
            description: 'a peer has another pod MTU, which prevents the kernel path. `weft status` on the node has the details.'
        - alert: WeftPodMtu
          expr: weft_conditions{condition="pod_mtu"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: some pods lose large packets'
            description: 'the MTU of new pods has changed, and older pods still have the former one. Recreate them. `weft status` on the node has the details.'
        - alert: WeftTunnelOffload
          expr: weft_conditions{condition="tunnel_offload"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: tunnel offload'
            description: 'the network card does not complete checksums inside VXLAN, so the router carries the traffic. Run the `ethtool` command in the message. `weft status` on the node has the details.'
        - alert: WeftSettingsInvalid
          expr: weft_conditions{condition="settings_invalid"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: settings invalid'
            description: 'the settings are invalid. The router runs with its last valid ones, and is not ready. `weft status` on the node has the details.'
        - alert: WeftIpamDisk
          expr: weft_conditions{condition="ipam_disk"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: addresses cannot be saved to disk'
            description: 'no address is allocated or released until the disk works again. `weft status` on the node has the details.'
        - alert: WeftStateFull
          expr: weft_conditions{condition="state_full"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: state full'
            description: 'the state directory cannot be written, so new pods may not start. `weft status` on the node has the details.'
        - alert: WeftStateDamaged
          expr: weft_conditions{condition="state_damaged"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: state damaged'
            description: 'the router has set a damaged state file aside. `weft status` on the node has the details.'
        - alert: WeftRouterCrashed
          expr: weft_conditions{condition="router_crashed"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: router crashed'
            description: 'the router crashed in the last ten minutes. Please report it. `weft status` on the node has the details.'
        - alert: WeftNodeAddress
          expr: weft_conditions{condition="node_address"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: other nodes do not find this one'
            description: 'this Node, or every other one, has no address in the network that `WEFT_NODE_ADDRESS` selects. `weft status` on the node has the details.'
        - alert: WeftNodeInterface
          expr: weft_conditions{condition="node_interface"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: node interface'
            description: 'the interface in `WEFT_NODE_ADDRESS` has no address, so another network is used. `weft status` on the node has the details.'
        - alert: WeftStateLost
          expr: weft_conditions{condition="state_lost"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: state lost'
            description: 'the state directory is gone. Make it writable before the router restarts. `weft status` on the node has the details.'
        - alert: WeftIpamForeign
          expr: weft_conditions{condition="ipam_foreign"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods have addresses outside this node''s range'
            description: 'pods have addresses from another `--range` or `--name`. Recreate them. `weft status` on the node has the details.'
        - alert: WeftLeft
          expr: weft_conditions{condition="left"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: this node has left the network'
            description: '`weft leave` was run here. `weft connect ADDRESS` rejoins. `weft status` on the node has the details.'
        - alert: WeftIpamEstranged
          expr: weft_conditions{condition="ipam_estranged"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: ipam estranged'
            description: 'another node now owns a pod''s address. Recreate the pod when convenient. `weft status` on the node has the details.'
        - alert: WeftIpamDouble
          expr: weft_conditions{condition="ipam_double"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: two pods have the same address'
            description: 'two pods share an address. Delete one. `weft status` on the node has the details.'
        - alert: WeftIpamUnconfirmed
          expr: weft_conditions{condition="ipam_unconfirmed"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: ipam unconfirmed'
            description: 'a removed node''s addresses stay unused until the other nodes confirm the removal. Start those nodes, or remove them too. `weft status` on the node has the details.'
        - alert: WeftIpamRange
          expr: weft_conditions{condition="ipam_range"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: ipam range'
            description: 'nodes differ in `--range`. `weft status` on the node has the details.'
        - alert: WeftIpamRefused
          expr: weft_conditions{condition="ipam_refused"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: ipam refused'
            description: 'a peer sent invalid IPAM state, or too many node names. `weft status` on the node has the details.'
        - alert: WeftOtherPassword
          expr: weft_conditions{condition="other_password"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: other password'
            description: 'a node has another password, or none. `weft status` on the node has the details.'
        - alert: WeftNotAllowed
          expr: weft_conditions{condition="not_allowed"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: not allowed'
            description: 'one node''s `--allow-identity` or member list excludes the other, or the two disagree about the admin. `weft status` on the node has the details.'
        - alert: WeftNotMember
          expr: weft_conditions{condition="not_member"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: this host is not a member'
            description: 'this host was removed or restored, or has joined with a replaced token. Join with a new one. `weft status` on the node has the details.'
        - alert: WeftOtherNetwork
          expr: weft_conditions{condition="other_network"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: other network'
            description: 'nodes differ in `--vni`. `weft status` on the node has the details.'
        - alert: WeftOtherVersion
          expr: weft_conditions{condition="other_version"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: other version'
            description: 'nodes differ in protocol version. Update the older one. `weft status` on the node has the details.'
        - alert: WeftNotEncrypted
          expr: weft_conditions{condition="not_encrypted"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: pods'' frames are not encrypted'
            description: '`--encryption` is on, but the cluster has no password. `weft status` on the node has the details.'
        - alert: WeftPasswordMissing
          expr: weft_conditions{condition="password_missing"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: password missing'
            description: 'the password is unavailable, so the node uses its stored key or waits. `weft status` on the node has the details.'
        - alert: WeftPasswordComment
          expr: weft_conditions{condition="password_comment"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: password comment'
            description: 'a password looks like a placeholder or has a mistake of copying, so others may guess or lack it. `weft status` on the node has the details.'
        - alert: WeftPasswordSecret
          expr: weft_conditions{condition="password_secret"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: password secret'
            description: 'new nodes cannot read the Secret `weft-password`. Apply `deploy/weft.yaml` again. `weft status` on the node has the details.'
        - alert: WeftPasswordRefused
          expr: weft_conditions{condition="password_refused"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: other nodes refuse this node''s password'
            description: 'no peer accepts this node''s password. Give it theirs, or run `weft join` with a new token. It keeps its addresses, so do not run `weft rmpeer`. `weft status` on the node has the details.'
        - alert: WeftNetworkOpen
          expr: weft_conditions{condition="network_open"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: network open'
            description: 'this additional network has no password, although the host has one. `weft status` on the node has the details.'
        - alert: WeftPasswordTransition
          expr: weft_conditions{condition="password_transition"} > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: '{{ $labels.instance }}: password transition'
            description: '`--password-transition` is on, so anyone can join and frames are unencrypted. `weft status` on the node has the details.'
        - alert: WeftNameInUse
          expr: weft_conditions{condition="name_in_use"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: another node has this node''s name'
            description: 'this node''s name is taken, so it gets no addresses. Change `--name`. `weft status` on the node has the details.'
        - alert: WeftDuplicateName
          expr: weft_conditions{condition="duplicate_name"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: two nodes have the same name'
            description: 'two nodes share a name. Give one another `--name`. `weft status` on the node has the details.'
        - alert: WeftDuplicateIdentity
          expr: weft_conditions{condition="duplicate_identity"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: '{{ $labels.instance }}: two nodes have the same identity'
            description: 'one node is a copy of another, so at most one allocates addresses. On the copy, stop weft and delete its state directory. `weft status` on the node has the details.'
