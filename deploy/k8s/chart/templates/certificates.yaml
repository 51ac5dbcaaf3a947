{{- if .Values.certManager }}
{{- range $role := list "coordinator" "server" "worker" "operator" "reader" }}
---
# Peers are verified by CA and role (the organizational unit), so the certificate has no DNS names.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
spec:
  secretName: {{ $.Release.Name }}-tls-{{ $role }}
  commonName: {{ $role }}
  subject:
    organizationalUnits: [{{ $role }}]
  {{- if eq $role "coordinator" "server" }}
  usages: [digital signature, server auth, client auth]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: {{ $.Release.Name }}
{{- end }}
{{- end }}
