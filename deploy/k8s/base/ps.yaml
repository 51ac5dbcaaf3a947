# Names of the servers. They talk to each other before they are ready: that is how they become so.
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
  replicas: 2
  # They need nothing of each other to start. An update still replaces one after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: parameter-server
  template:
    metadata:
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
            # Of the node; Kubernetes copies it to pods from 1.35 on. Before that it is empty, and backups are not spread over zones.
            - name: DOWNPOUR_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: DOWNPOUR_COORDINATORS
              valueFrom:
                configMapKeyRef:
                  name: downpour-addresses
                  key: coordinators
          envFrom:
            # AWS_*, where checkpoints go to a bucket.
            - secretRef:
                name: downpour-bucket
                optional: true
          ports:
            - name: data
              containerPort: 7170
            - name: http
              containerPort: 9170
          # Moves every copy to other servers while training goes on. Where that fails or nobody can take them, the server stops all the same; not because the coordinators are
          # being replaced too and nobody answers for a moment.
          lifecycle:
            preStop:
              exec:
                command: [/bin/sh, -c, exec psctl node drain "$DOWNPOUR_NAME" --yes --timeout 60s --wait 480s]
          # A server is ready once it is registered, has finished its promotions and holds every
          # under-replicated shard. Until then, rollouts and evictions leave the other servers alone.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Slow to judge: a restart costs everything that the server holds.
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
            - name: checkpoints
              mountPath: /checkpoints
            # Shards that are saved or loaded wait here if they are larger than 64 MiB or a hundredth of the memory limit.
            - name: scratch
              mountPath: /tmp
      volumes:
        - name: scratch
          emptyDir:
            sizeLimit: 2Gi
        - name: config
          configMap:
            name: downpour-ps-config
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
