# A pod that mounts the first replica's volume, so that you can run `remuda backup restore` while all replicas are stopped. Set
# `image` before you apply it. The procedure in docs/operations/containers.md uses offline.yml instead, which needs no editing.
apiVersion: v1
kind: Pod
metadata:
  name: restore
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  # As process 1, `sleep` ignores SIGTERM, so there is no point in waiting for it.
  terminationGracePeriodSeconds: 1
  securityContext: {runAsNonRoot: true, runAsUser: 7400, runAsGroup: 7400, fsGroup: 7400, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: restore
      image: remuda
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      env:
        - {name: REMUDA_SERVER__ADVERTISE__PEER, value: 'remuda-0.remuda:7401'}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: settings, mountPath: /etc/remuda}
        - {name: certs, mountPath: /etc/remuda-certs, readOnly: true}
        - {name: data, mountPath: /var/lib/remuda/replica}
  volumes:
    - name: settings
      configMap: {name: remuda}
    - name: certs
      secret: {secretName: remuda-certs, defaultMode: 0440}
    - name: data
      persistentVolumeClaim: {claimName: data-remuda-0}
