apiVersion: v2
name: weft
description: A network that connects the pods of all nodes like one Ethernet switch
type: application
# Both are weft's version.
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.25.0-0"
