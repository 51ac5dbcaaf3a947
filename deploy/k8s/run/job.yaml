# A whole training run: each pod has a parameter server and a worker, and the first three also have
# a coordinator. For another run in the same namespace, replace `downpour-run` throughout.
apiVersion: v1
kind: Service
metadata:
  name: downpour-run
spec:
  clusterIP: None
  # The pods must find each other while they start, and while they save the job after SIGTERM.
  publishNotReadyAddresses: true
  selector:
    batch.kubernetes.io/job-name: downpour-run
---
# Only the run's own pods may connect. The rule names no ports, because servers choose theirs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: downpour-run
spec:
  podSelector:
    matchLabels:
      batch.kubernetes.io/job-name: downpour-run
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              batch.kubernetes.io/job-name: downpour-run
---
apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-run
  labels:
    app.kubernetes.io/name: downpour
    # To submit the run to Kueue, name a LocalQueue.
    # kueue.x-k8s.io/queue-name: training
spec:
  completionMode: Indexed
  # Keep both equal to --nodes.
  completions: 3
  parallelism: 3
  # Two pods with one index must never run at the same time.
  podReplacementPolicy: Failed
  # Only killed pods (137) count, those of a node that has rebooted (255), and those that restart
  # after the loss of two coordinators (75).
  backoffLimit: 10
  podFailurePolicy:
    rules:
      # Node loss, preemption or eviction.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # SIGTERM.
      - action: Ignore
        onExitCodes:
          containerName: run
          operator: In
          values: [143]
      # When a worker fails, every pod exits with its status, so there is no run left to rejoin.
      - action: FailJob
        onExitCodes:
          containerName: run
          operator: NotIn
          values: [75, 137, 255]
  template:
    metadata:
      labels:
        app.kubernetes.io/name: downpour
        app.kubernetes.io/instance: downpour-run
        app.kubernetes.io/component: run
    spec:
      subdomain: downpour-run
      restartPolicy: Never
      automountServiceAccountToken: false
      # As process 1, psctl would ignore a SIGTERM that arrives before it has set its handler.
      shareProcessNamespace: true
      # Covers 15 s to stop the workers, 60 s to save the job, and the shutdown.
      terminationGracePeriodSeconds: 100
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # A node with two of the pods may hold both replicas of a shard.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              batch.kubernetes.io/job-name: downpour-run
      containers:
        - name: run
          image: downpour-python:0.1.0
          command:
            - psctl
            - run
            - --nodes=3
            # The first three pods, or all of them if there are fewer.
            - --hosts=downpour-run-0.downpour-run,downpour-run-1.downpour-run,downpour-run-2.downpour-run
            - --name=$(JOB_UID)
            - --secret-file=/etc/downpour-secret/secret
            - --
          args: [python, python/examples/dcn.py, --checkpoints=/checkpoints]
          env:
            # The UID is new for each Job, so pods of an earlier Job with this name cannot join.
            - name: JOB_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
            # A pod that restarts after the end of the run reads its outcome from here. The
            # `+` keeps the folder from being taken for a job.
            - name: XDG_STATE_HOME
              value: /checkpoints/+state
            # PyTorch would otherwise use every core of the node.
            - name: OMP_NUM_THREADS
              value: "1"
          envFrom:
            # Credentials for training data and checkpoints in a bucket.
            - secretRef:
                name: downpour-run-store
                optional: true
          # The server may use half of the memory limit, unless --server-memory is set.
          resources:
            requests:
              cpu: "2"
              memory: 2Gi
            limits:
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secret
              mountPath: /etc/downpour-secret
              readOnly: true
            - name: checkpoints
              mountPath: /checkpoints
            - name: tmp
              mountPath: /tmp
            - name: shm
              mountPath: /dev/shm
      volumes:
        - name: secret
          secret:
            secretName: downpour-run
            # psctl refuses a secret that other users can read.
            defaultMode: 0440
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-run
        - name: tmp
          emptyDir:
            sizeLimit: 16Gi
        # The processes of a DataLoader need more than the default of 64 MiB.
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi
