# At most one coordinator per node, and one in each of three zones.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: downpour-coordinator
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
                  app.kubernetes.io/component: coordinator
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: downpour
              app.kubernetes.io/component: coordinator
