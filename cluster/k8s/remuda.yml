# Three replicas. Set `image` to one that you have made from packaging/Containerfile and pushed, then:
#   kubectl apply -f cluster/k8s/remuda.yml
# docs/operations/containers.md says how to scale, and what to do about lost volumes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: remuda
  labels: &labels {app.kubernetes.io/name: remuda}
data:
  server.toml: |
    data_dir = "/var/lib/remuda/replica"
    # Who founds the cluster, and where a replica looks for the others. Which of them it is, it sees by its own address.
    cluster = ["1=remuda-0.remuda:7401,7400", "2=remuda-1.remuda:7401,7400", "3=remuda-2.remuda:7401,7400"]
    # Let only pods reach these ports that may do everything.
    insecure = true

    [listen]
    client = "0.0.0.0:7400"
    peer = "0.0.0.0:7401"
    admin = "0.0.0.0:7402"
---
# Gives each pod a name that stays.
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
# Nodes are drained one by one, each once the replica of the one before has caught up.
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
  # The first replica is ready only once a majority is there.
  podManagementPolicy: Parallel
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      # Two replicas on one machine would be lost together.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: *labels}
              topologyKey: kubernetes.io/hostname
      # Above `shutdown.deadline_ms`: a leader hands over first.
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
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: REMUDA_SERVER__ADVERTISE__PEER
              value: $(POD_NAME).remuda:7401
            # Clients may be in other namespaces.
            - name: REMUDA_SERVER__ADVERTISE__CLIENT
              value: $(POD_NAME).remuda.$(POD_NAMESPACE).svc:7400
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
          # There is no liveness probe: a replica that stalls ends by itself, and a restart would not bring a leader back.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/remuda}
            - {name: data, mountPath: /var/lib/remuda/replica}
      volumes:
        - name: settings
          configMap: {name: remuda}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
