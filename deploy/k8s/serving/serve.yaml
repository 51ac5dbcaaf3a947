apiVersion: v1
kind: Service
metadata:
  name: downpour-serve
spec:
  selector:
    app.kubernetes.io/name: downpour
    app.kubernetes.io/component: model-server
  ports:
    # HTTP and gRPC.
    - name: inference
      port: 8080
      targetPort: inference
    - name: http
      port: 9180
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: downpour-serve
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: model-server
---
# Needs the metrics server.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: downpour-serve
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: downpour-serve
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: downpour-serve
spec:
  # `replicas` is left out, so that `kubectl apply` does not undo the autoscaler's choice.
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: model-server
  template:
    spec:
      serviceAccountName: downpour
      automountServiceAccountToken: false
      # Covers drain_ms and shutdown_ms.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: downpour
              app.kubernetes.io/component: model-server
      containers:
        - name: serve
          image: downpour
          command: [downpour-serve]
          args:
            - --config=/etc/downpour/serve.toml
          envFrom:
            # AWS_* variables for exports and checkpoints in a bucket.
            - secretRef:
                name: downpour-store
                optional: true
          ports:
            - name: inference
              containerPort: 8080
            - name: http
              containerPort: 9180
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # This route answers while a model is still being downloaded.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # The limit includes the page cache of the tables. Leave room for their frequent rows.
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
            - name: checkpoints
              mountPath: /checkpoints
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: downpour-serve-config
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
        # Needs room for three copies of the model's weights.
        - name: tmp
          emptyDir:
            sizeLimit: 20Gi
