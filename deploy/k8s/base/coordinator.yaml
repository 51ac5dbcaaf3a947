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
  # Coordinators are addressed by name, and DNS caches hide a new pod for up to 30 s. With three,
  # the other two keep the cluster available meanwhile.
  replicas: 3
  # Start all pods together: bootstrapping the Raft group needs every member.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: coordinator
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
      initContainers:
        # Only this container has a token for the API server.
        - name: wait-for-dns
          image: downpour
          command: [sh, /startup/startup.sh, wait-for-dns]
          envFrom:
            - configMapRef:
                name: downpour-environment
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: startup
              mountPath: /startup
              readOnly: true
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
            - configMapRef:
                name: downpour-environment
            # AWS_* variables for checkpoints in a bucket. Coordinators write the manifests.
            - secretRef:
                name: downpour-store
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
            - name: tls
              mountPath: /etc/downpour-tls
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
        - name: tls
          secret:
            secretName: downpour-tls-coordinator
            defaultMode: 0440
        - name: startup
          projected:
            sources:
              - configMap:
                  name: downpour-startup
              - configMap:
                  name: kube-root-ca.crt
              - serviceAccountToken:
                  path: token
                  expirationSeconds: 600
              - downwardAPI:
                  items:
                    - path: namespace
                      fieldRef:
                        fieldPath: metadata.namespace
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
