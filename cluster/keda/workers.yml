# Runs workers in pods, and scales them with the queue of the pool `ci` through KEDA's Prometheus trigger. See docs/guides/ci.md.
# Set `image` to one that contains Remuda and your jobs' tools, and `serverAddress` to the Prometheus that scrapes the replicas.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: remuda-workers
spec:
  selector:
    matchLabels: &labels {app.kubernetes.io/name: remuda-workers}
  template:
    metadata:
      labels: *labels
    spec:
      # With a user namespace, root in the pod has no privileges on the node, but can still give each job its own user.
      hostUsers: false
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Must exceed `finish_seconds`, because Kubernetes may pick a pod with a running job when it scales down.
      terminationGracePeriodSeconds: 3700
      containers:
        - name: agent
          image: remuda
          securityContext: {runAsUser: 0}
          command: [sh, -c]
          args:
            - |
              exec remuda agent --config - <<END
              on_stop = "finish"
              finish_seconds = 3600
              [[workers]]
              pool = "ci"
              name = "$POD_NAME"
              END
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: REMUDA_AGENT__ENDPOINTS, value: "remuda-0.remuda:7400,remuda-1.remuda:7400,remuda-2.remuda:7400"}
            - {name: REMUDA_AGENT__LISTEN, value: "$(POD_IP):7500"}
            - {name: REMUDA_AGENT__STATE_DIR, value: /var/lib/remuda/agent}
          volumeMounts:
            - {name: state, mountPath: /var/lib/remuda/agent}
      volumes:
        - {name: state, emptyDir: {}}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: remuda-workers
spec:
  scaleTargetRef: {name: remuda-workers}
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        # The number of workers in use plus the number of waiting jobs. Every replica reports the same totals, hence `max`.
        query: sum(max by (state) (remuda_workers{pool="ci",state=~"BUSY|CLEANING"})) + max(remuda_queue_length{pool="ci"})
        # Run one pod per worker in use or waiting job.
        threshold: "1"
        # Keep the current number of pods if the metrics are missing. By default, KEDA would treat missing metrics as 0.
        ignoreNullValues: "false"
