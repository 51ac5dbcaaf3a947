{{- if .Values.certManager }}
# A CA for this cluster alone. Downpour trusts the role in any certificate that its CA has signed,
# so do not replace it with an issuer that other teams or applications can use.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .Release.Name }}-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-ca
spec:
  isCA: true
  commonName: Downpour CA
  secretName: {{ .Release.Name }}-root-ca
  duration: 87600h
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    # A new key would invalidate the certificates that running pods have.
    rotationPolicy: Never
  issuerRef:
    name: {{ .Release.Name }}-self-signed
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .Release.Name }}
spec:
  ca:
    secretName: {{ .Release.Name }}-root-ca
{{- end }}
