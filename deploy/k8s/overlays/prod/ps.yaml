# At most one server per node. Spreading across zones is best effort, so that an unavailable zone
# does not block scheduling.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-ps
spec:
  template:
    spec:
      affinity:
        podAntiAffinity:
          $patch: replace
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: downpour
                  app.kubernetes.io/component: parameter-server
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: downpour
              app.kubernetes.io/component: parameter-server
      containers:
        - name: ps
          resources:
            requests:
              cpu: "4"
              memory: 16Gi
            limits:
              memory: 16Gi
