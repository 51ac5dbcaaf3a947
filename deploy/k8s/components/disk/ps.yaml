# Change the three sizes together.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
spec:
  template:
    spec:
      containers:
        - name: ps
          env:
            - name: DOWNPOUR_DISK
              value: /rows
            # 90% of the volume, in bytes.
            - name: DOWNPOUR_DISK_LIMIT
              value: "96636764160"
          resources:
            requests:
              ephemeral-storage: 100Gi
          volumeMounts:
            - name: rows
              mountPath: /rows
      volumes:
        - name: rows
          emptyDir:
            sizeLimit: 100Gi
