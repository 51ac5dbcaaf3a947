apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-worker
spec:
  completionMode: Indexed
  # Keep these equal. Workers share one task queue, so a worker that starts after the others have
  # finished has nothing to train on.
  completions: 2
  parallelism: 2
  backoffLimit: 100
  # These pods are replaced without counting against backoffLimit: stopped by a signal (75, see
  # stopped_status), evicted with psctl (76), or disrupted (node loss, preemption, eviction).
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
          image: downpour-worker
          command: [downpour-worker]
          args:
            - train
            - --config=/etc/downpour/worker.toml
            - --coordinators=$(DOWNPOUR_COORDINATORS)
            - --set=job.worker=$(JOB_COMPLETION_INDEX)
            - --set=stopped_status=75
            - --set=train.log_dir=/results/$(POD_NAME)
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          envFrom:
            - configMapRef:
                name: downpour-environment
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
            - name: results
              mountPath: /results
            - name: tmp
              mountPath: /tmp
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: downpour-worker-config
        - name: data
          persistentVolumeClaim:
            claimName: downpour-training-data
            readOnly: true
        - name: results
          persistentVolumeClaim:
            claimName: downpour-results
        # A shuffle keeps about 20 row groups of a bucket here.
        - name: tmp
          emptyDir:
            sizeLimit: 16Gi
        - name: tls
          secret:
            secretName: downpour-tls-worker
            defaultMode: 0440
