# The number of servers of a new cluster. Use `psctl scale ps` to change it afterward.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-psctl
spec:
  template:
    spec:
      initContainers:
        - name: initial-size
          env:
            - name: SERVERS
              value: "4"
