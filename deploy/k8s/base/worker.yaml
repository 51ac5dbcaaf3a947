apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-worker
  labels:
    app.kubernetes.io/component: worker
spec:
  completionMode: Indexed
  # Keep these equal. Workers share one task queue, so a worker that starts after the others have
  # finished has nothing to train on.
  completions: 2
  parallelism: 2
  backoffLimit: 100
  # These pods are replaced without counting against backoffLimit: stopped by a signal (75, see
  # --stopped-status), evicted with psctl (76), or disrupted (node loss, preemption, eviction).
  podFailurePolicy:
    rules:
      - action: Ignore
        onExitCodes:
          containerName: worker
          operator: In
          values: [75, 76]
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    metadata:
      labels:
        app.kubernetes.io/component: worker
    spec:
      serviceAccountName: downpour
      automountServiceAccountToken: false
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: worker
          image: downpour
          command: [downpour-worker]
          args:
            - train
            - --config=/etc/downpour/worker.toml
            - --coordinators=$(DOWNPOUR_COORDINATORS)
            - --worker-index=$(JOB_COMPLETION_INDEX)
            - --stopped-status=75
          env:
            - name: DOWNPOUR_COORDINATORS
              valueFrom:
                configMapKeyRef:
                  name: downpour-addresses
                  key: coordinators
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: config
              mountPath: /etc/downpour
              readOnly: true
            - name: data
              mountPath: /data
              readOnly: true
            - name: out
              mountPath: /out
      volumes:
        - name: config
          configMap:
            name: downpour-worker-config
        - name: data
          persistentVolumeClaim:
            claimName: downpour-training-data
            readOnly: true
        - name: out
          emptyDir:
            sizeLimit: 1Gi
