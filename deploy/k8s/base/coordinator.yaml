# Headless Service for the coordinators. Names must resolve before the pods are ready, because
# readiness requires an elected leader.
apiVersion: v1
kind: Service
metadata:
  name: downpour-coordinator
  labels:
    app.kubernetes.io/component: coordinator
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: downpour
    app.kubernetes.io/component: coordinator
  ports:
    - name: grpc
      port: 7070
      targetPort: grpc
    - name: http
      port: 9070
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: downpour-coordinator
  labels:
    app.kubernetes.io/component: coordinator
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: coordinator
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-coordinator
  labels:
    app.kubernetes.io/component: coordinator
spec:
  serviceName: downpour-coordinator
  replicas: 3
  # Start all pods together: bootstrapping the Raft group needs every member.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      labels:
        app.kubernetes.io/component: coordinator
    spec:
      serviceAccountName: downpour
      automountServiceAccountToken: false
      # Covers the leadership transfer, shutdown_ms (10 s) and 2 s to close connections.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: downpour
                    app.kubernetes.io/component: coordinator
      containers:
        - name: coordinator
          image: downpour
          command: [downpour-coordinator]
          args: [--config, /etc/downpour/coordinator.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DOWNPOUR_ADVERTISE
              value: $(POD_NAME).downpour-coordinator:7070
          envFrom:
            # AWS_* variables for checkpoints in a bucket. Coordinators write the manifests.
            - secretRef:
                name: downpour-bucket
                optional: true
          ports:
            - name: grpc
              containerPort: 7070
            - name: http
              containerPort: 9070
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            limits:
              memory: 512Mi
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
              mountPath: /var/lib/downpour
            - name: checkpoints
              mountPath: /checkpoints
      volumes:
        - name: config
          configMap:
            name: downpour-coordinator-config
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
