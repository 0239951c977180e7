# Tells the Prometheus operator to scrape all routers. Instances are named after their nodes.
#
# The Service is there for the ServiceMonitor only: the routers use the nodes' network, and their
# pods declare no port that could keep them from being scheduled.
apiVersion: v1
kind: Service
metadata:
  name: weft-metrics
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: weft
  ports:
    - name: metrics
      port: 6782
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: weft
  namespace: kube-system
  labels:
    app.kubernetes.io/name: weft
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: weft
  endpoints:
    - port: metrics
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_node_name]
          targetLabel: instance
