apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
spec:
  template:
    spec:
      # With two replicas on two servers, a drain has no destination, so keep its timeout short.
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
