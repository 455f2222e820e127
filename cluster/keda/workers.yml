# Workers in pods, whose number follows the queue of pool `ci` by KEDA's Prometheus trigger. See docs/guides/ci.md.
# Set `image` to one that has Remuda and your jobs' tools, and `serverAddress` to the Prometheus that scrapes the replicas.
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
      # Root in the pod is nobody on the node, and can give each job a user of its own.
      hostUsers: false
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Kubernetes chooses the pods that go without asking which have jobs. Above `finish_seconds`.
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
        # Workers that are in use, and jobs that wait. Each replica reports all of them.
        query: sum(max by (state) (remuda_workers{pool="ci",state=~"BUSY|CLEANING"})) + max(remuda_queue_length{pool="ci"})
        # One pod for each.
        threshold: "1"
        # Without figures the number of pods stays; by default they would count as 0.
        ignoreNullValues: "false"
