# What the test runs on each node: a pod of weft's network, and a pod in the node's own network.
apiVersion: v1
kind: Namespace
metadata:
  name: weft-test
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: Service
metadata:
  name: pod
  namespace: weft-test
spec:
  type: NodePort
  selector:
    app: pod
  ports:
    - port: 80
      targetPort: 8080
---
apiVersion: v1
kind: Service
metadata:
  name: local
  namespace: weft-test
spec:
  type: NodePort
  externalTrafficPolicy: Local
  selector:
    app: pod
  ports:
    - port: 80
      targetPort: 8080
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pod
  namespace: weft-test
spec:
  selector:
    matchLabels:
      app: pod
  template:
    metadata:
      labels:
        app: pod
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      tolerations:
        - operator: Exists
      containers:
        - name: pod
          image: weft-test:1
          # Sends 2 MB to whoever connects, so that packets have their full size.
          command: [busybox, nc, -ll, -p, "8080", -e, busybox, cat, /bin/busybox]
          ports:
            - containerPort: 8080
              hostPort: 18080
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node
  namespace: weft-test
spec:
  selector:
    matchLabels:
      app: node
  template:
    metadata:
      labels:
        app: node
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      hostNetwork: true
      tolerations:
        - operator: Exists
      containers:
        - name: node
          image: weft-test:1
          command: [busybox, tail, -f, /dev/null]
          securityContext:
            privileged: true
          volumeMounts:
            - name: root
              mountPath: /node
      volumes:
        - name: root
          hostPath:
            path: /
