apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
spec:
  template:
    spec:
      containers:
        - name: ps
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            limits:
              memory: 512Mi
