# Headless Service that gives each server pod a DNS name, even before the pod is ready.
apiVersion: v1
kind: Service
metadata:
  name: downpour-ps
  labels:
    app.kubernetes.io/component: parameter-server
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: downpour
    app.kubernetes.io/component: parameter-server
  ports:
    - name: data
      port: 7170
      targetPort: data
    - name: http
      port: 9170
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: downpour-ps
  labels:
    app.kubernetes.io/component: parameter-server
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: parameter-server
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
  labels:
    app.kubernetes.io/component: parameter-server
spec:
  serviceName: downpour-ps
  # `replicas` is left out, so that `kubectl apply` does not undo `psctl scale`. The first value is
  # SERVERS in psctl.yaml.
  # Servers start independently. Rolling updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: parameter-server
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: ps
      labels:
        app.kubernetes.io/component: parameter-server
    spec:
      serviceAccountName: downpour
      automountServiceAccountToken: false
      # Up to 60 s to reach a coordinator, 480 s to drain, 600 s to save last replicas
      # (save_timeout_ms) and 12 s to shut down.
      terminationGracePeriodSeconds: 1200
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
                    app.kubernetes.io/component: parameter-server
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
        - name: ps
          image: downpour
          command: [downpour-ps]
          args: [--config, /etc/downpour/ps.toml]
          env:
            - name: DOWNPOUR_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Peers connect to the pod's IP address. DNS caches keep resolving the pod's name to the
            # previous pod for up to 30 s.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: DOWNPOUR_ADVERTISE
              value: $(POD_IP):7170
            # Kubernetes 1.35 and later copy the node's zone label to the pod. On older versions the
            # value is empty, and replicas are not spread across zones.
            - name: DOWNPOUR_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          envFrom:
            - configMapRef:
                name: downpour-environment
            # AWS_* variables for checkpoints in a bucket.
            - secretRef:
                name: downpour-store
                optional: true
          ports:
            - name: data
              containerPort: 7170
            - name: http
              containerPort: 9170
          # Moves the replicas to other servers while training continues, or hands over the
          # primaries if there is no spare server. The server stops even if the drain fails.
          # --timeout covers an election while coordinators are restarting too.
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    # The coordinators' Service is gone when the whole cluster is being deleted.
                    deleted() { ! getent hosts downpour-coordinator > /dev/null; }
                    deleted ||
                      psctl node drain "$DOWNPOUR_NAME" --yes --partial --timeout 60s --deadline 480s ||
                      deleted
          # A server is ready once it is registered, has finished its promotions and holds every
          # under-replicated shard. Until then, rollouts and evictions stop no other server.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Lenient, because a restart discards every replica on the server.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 1Gi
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
            - name: checkpoints
              mountPath: /checkpoints
      volumes:
        - name: config
          configMap:
            name: downpour-ps-config
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
        - name: tls
          secret:
            secretName: downpour-tls-server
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
