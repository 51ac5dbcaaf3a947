# Used by coordinators, servers and workers. Their programs never call the API server, so they get
# no token. Only the `wait-for-dns` init containers do, to list the endpoints in the namespace.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: downpour
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: downpour
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: downpour
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: downpour
subjects:
  - kind: ServiceAccount
    name: downpour
---
# Used by the psctl pod. It can only read and set the number of servers.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: downpour-psctl
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: downpour-psctl
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [downpour-ps]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: downpour-psctl
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: downpour-psctl
subjects:
  - kind: ServiceAccount
    name: downpour-psctl
