# An init container generates the same synthetic dataset in each pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-worker
spec:
  template:
    spec:
      initContainers:
        - name: data
          image: downpour-worker
          command: [downpour-gen]
          args: [clicks, --rows=50000, --test-rows=1000, --ids-per-field=1000, --out=/data, --force]
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
            limits:
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
      containers:
        - name: worker
          resources:
            requests:
              cpu: 100m
              memory: 512Mi
            limits:
              memory: 1Gi
      volumes:
        - name: data
          persistentVolumeClaim: null
          emptyDir:
            sizeLimit: 1Gi
