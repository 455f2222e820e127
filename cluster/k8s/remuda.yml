# A cluster of three replicas, with TLS and accounts. See docs/operations/containers.md.
# kustomization.yml sets the image and the number of replicas, and creates the secret `remuda-certs`. If you apply this
# file by itself, you must do these things by hand.
apiVersion: v1
kind: ConfigMap
metadata:
  name: remuda
  labels: &labels {app.kubernetes.io/name: remuda}
data:
  server.toml: |
    data_dir = "/var/lib/remuda/replica"
    # The initial members, which a replica also uses to find the others. Each replica identifies its entry by its own address.
    cluster = ["1=remuda-0.remuda:7401,7400", "2=remuda-1.remuda:7401,7400", "3=remuda-2.remuda:7401,7400"]

    [access]
    required = true

    [tls]
    cert = "/etc/remuda-certs/remuda.pem"
    key = "/etc/remuda-certs/remuda.key"
    ca = "/etc/remuda-certs/ca.pem"

    [listen]
    client = "0.0.0.0:7400"
    peer = "0.0.0.0:7401"
    admin = "0.0.0.0:7402"
---
# This headless service gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: remuda
  labels: &labels {app.kubernetes.io/name: remuda}
spec:
  clusterIP: None
  # Replicas must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: admin, port: 7402}
---
# Makes Kubernetes drain one node at a time, and wait for the evicted replica to catch up before it drains the next.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: remuda
  labels: &labels {app.kubernetes.io/name: remuda}
spec:
  maxUnavailable: 1
  selector: {matchLabels: *labels}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: remuda
  labels: &labels {app.kubernetes.io/name: remuda}
spec:
  serviceName: remuda
  replicas: 3
  # Start all pods at once, because the first replica becomes ready only when a majority is running.
  podManagementPolicy: Parallel
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      automountServiceAccountToken: false
      # Run each replica on its own node, so that a node failure affects only one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: *labels}
              topologyKey: kubernetes.io/hostname
      # Must exceed `shutdown.deadline_ms`, so that a leader has time to transfer its leadership.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: replica
          image: remuda
          imagePullPolicy: IfNotPresent
          # This repeats the image's default, so that applying the manifest undoes offline.yml.
          command: [remuda]
          args: [server, --config, /etc/remuda/server.toml]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: REMUDA_SERVER__ADVERTISE__PEER
              value: $(POD_NAME).remuda:7401
            # This name includes the namespace, because clients may run in other namespaces.
            - name: REMUDA_SERVER__ADVERTISE__CLIENT
              value: $(POD_NAME).remuda.$(POD_NAMESPACE).svc:7400
            # Commands that `kubectl exec` runs use the admin socket, which needs no account.
            - name: REMUDA_ENDPOINTS
              value: unix:/var/lib/remuda/replica/admin.sock
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
          # There is no liveness probe. A stalled replica exits by itself, and restarting one that has no leader would not help.
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
            periodSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/remuda}
            - {name: certs, mountPath: /etc/remuda-certs, readOnly: true}
            - {name: data, mountPath: /var/lib/remuda/replica}
      volumes:
        - name: settings
          configMap: {name: remuda}
        - name: certs
          secret: {secretName: remuda-certs, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
