---
# The template for a directory that serves as a node's local volume.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: "@NODE@-volume-@NUMBER@"
spec:
  storageClassName: local
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: "@STATE@/@NODE@/volume-@NUMBER@"}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: kubernetes.io/hostname, operator: In, values: ["@NODE@"]}
