# An idle pod with the operator's certificate and the volumes, for `kubectl exec` and `kubectl cp`.
# It belongs to a StatefulSet so that its name is always downpour-psctl-0.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-psctl
  labels:
    app.kubernetes.io/component: psctl
spec:
  serviceName: downpour-psctl
  replicas: 1
  # Otherwise a pod that cannot start, for example with a mistyped image, is never replaced.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: psctl
  template:
    metadata:
      annotations:
        kubectl.kubernetes.io/default-container: psctl
      labels:
        app.kubernetes.io/component: psctl
    spec:
      serviceAccountName: downpour-psctl
      automountServiceAccountToken: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # Sets the number of servers of a new cluster.
        - name: initial-size
          image: downpour
          command: [sh, /startup/startup.sh, initial-size, $(SERVERS)]
          env:
            - name: SERVERS
              value: "3"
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
        - name: psctl
          image: downpour
          command: [sh, -c, trap "exit 0" TERM; sleep infinity & wait]
          envFrom:
            - configMapRef:
                name: downpour-environment
            # AWS_* variables for checkpoints and exports in a bucket.
            - secretRef:
                name: downpour-store
                optional: true
          # The limit applies to the commands that you run here, such as `psctl export`.
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
            limits:
              memory: 4Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
            - name: checkpoints
              mountPath: /checkpoints
            - name: results
              mountPath: /results
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
        - name: results
          persistentVolumeClaim:
            claimName: downpour-results
        - name: tmp
          emptyDir: {}
        - name: tls
          secret:
            secretName: downpour-tls-operator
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
