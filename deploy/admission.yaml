# Limits what routers can do beyond RBAC. A router may only change the status of its own Node, but
# not its labels, which determine where pods are placed. It may only create the ConfigMap of its
# network's record, write its own Registration, and write a password into a Secret that has none.
#
# Needs Kubernetes 1.30: kubectl apply -f admission.yaml. The Helm chart installs its own copy.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [nodes/status, secrets]
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [configmaps]
      - apiGroups: ["*"]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [registrations]
  matchConditions:
    - name: by-a-router
      # An additional network has the account weft-NAME.
      expression: request.userInfo.username.matches("^system:serviceaccount:kube-system:weft(-.+)?$")
  variables:
    - name: account
      expression: request.userInfo.username.split(":")[3]
    # The node of the pod that the token belongs to.
    - name: node
      expression: request.userInfo.extra[?"authentication.kubernetes.io/node-name"][0].orValue("")
  validations:
    - expression: request.resource.resource != "nodes" || request.name == variables.node
      messageExpression: |-
        "the router of node '" + variables.node + "' may not change node '" + request.name + "'"
    - expression: >-
        request.resource.resource != "nodes" ||
        object.metadata.?labels.orValue({}) == oldObject.metadata.?labels.orValue({}) &&
        object.metadata.?annotations.orValue({}) == oldObject.metadata.?annotations.orValue({})
      message: a router may not change a node's labels or annotations
    - expression: request.resource.resource != "registrations" || object.metadata.name == variables.node
      message: a router may write no Registration but that of its node
    - expression: request.resource.resource != "configmaps" || object.metadata.name == variables.account
      messageExpression: '"a router may create no ConfigMap but " + variables.account'
    - expression: >-
        request.resource.resource != "secrets" || size(oldObject.?data.password.orValue("")) == 0
      message: a router may not change the password
    # With an owner that does not exist, Kubernetes would delete the Secret.
    - expression: >-
        request.resource.resource != "secrets" ||
        object.?immutable == oldObject.?immutable &&
        object.metadata.?labels == oldObject.metadata.?labels &&
        object.metadata.?annotations == oldObject.metadata.?annotations &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences &&
        [object, oldObject].all(secret, secret.?data.orValue({}).all(key,
          key == "password" || object.?data[?key] == oldObject.?data[?key]))
      message: a router may add nothing but the password to a Secret
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weft
  labels:
    app.kubernetes.io/name: weft
spec:
  policyName: weft
  validationActions: [Deny]
