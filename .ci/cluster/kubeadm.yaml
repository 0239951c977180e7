# For `kubeadm init`. .ci/cluster/run replaces the words in capitals.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{token: TOKEN}]
# The tests run pods on both nodes.
nodeRegistration: {taints: [], imagePullPolicy: Never}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: VERSION
networking: {podSubnet: "PODS", serviceSubnet: "SERVICES"}
etcd: {external: {endpoints: ["http://127.0.0.1:2379"]}}
# These keys are faster to generate.
encryptionAlgorithm: ECDSA-P256
# On a busy machine, a leader loses its lease and exits.
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
# The nodes share the machine's resources, and manage none of them.
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: 20000
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
# How long a changed Secret takes to reach its pods. The default is a minute.
syncFrequency: 5s
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: iptables
oomScoreAdj: 0
# The size of the conntrack table is a setting of the whole machine.
conntrack: {maxPerCore: 0, min: 0}
