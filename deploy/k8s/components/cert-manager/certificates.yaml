# One certificate for each role, valid for 90 days and renewed after 60. Peers are verified by CA and
# role (the organizational unit), so no DNS names are needed.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: downpour-coordinator
spec:
  secretName: downpour-tls-coordinator
  commonName: coordinator
  subject:
    organizationalUnits: [coordinator]
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: downpour
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: downpour-server
spec:
  secretName: downpour-tls-server
  commonName: server
  subject:
    organizationalUnits: [server]
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: downpour
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: downpour-worker
spec:
  secretName: downpour-tls-worker
  commonName: worker
  subject:
    organizationalUnits: [worker]
  usages: [digital signature, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: downpour
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: downpour-operator
spec:
  secretName: downpour-tls-operator
  commonName: operator
  subject:
    organizationalUnits: [operator]
  usages: [digital signature, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: downpour
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: downpour-reader
spec:
  secretName: downpour-tls-reader
  commonName: reader
  subject:
    organizationalUnits: [reader]
  usages: [digital signature, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  issuerRef:
    name: downpour
