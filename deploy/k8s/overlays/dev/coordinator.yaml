apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-coordinator
spec:
  template:
    spec:
      containers:
        - name: coordinator
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              memory: 256Mi
