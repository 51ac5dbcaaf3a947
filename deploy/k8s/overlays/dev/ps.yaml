apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
spec:
  template:
    spec:
      # With two copies of a shard on two servers nobody can take one: there is little to wait for.
      terminationGracePeriodSeconds: 120
      containers:
        - name: ps
          lifecycle:
            preStop:
              exec:
                command: [/bin/sh, -c, exec psctl node drain "$DOWNPOUR_NAME" --yes --wait 20s]
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            limits:
              memory: 512Mi
