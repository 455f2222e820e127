# Agents with the settings in agent.toml. Apply this file through kustomization.yml. The pods start once the secret
# `remuda-join` exists. See docs/operations/containers.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: remuda-workers
  labels: &labels {app.kubernetes.io/name: remuda-workers}
spec:
  selector: {matchLabels: *labels}
  template:
    metadata: {labels: *labels}
    spec:
      # Enable this if your nodes support user namespaces, so that root in the pod is not root on the node.
      # hostUsers: false
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Must exceed `finish_seconds` by enough time to stop a job and clean its worker.
      terminationGracePeriodSeconds: 3700
      containers:
        - name: agent
          image: remuda
          imagePullPolicy: IfNotPresent
          args: [agent, --config, /etc/remuda/agent.toml]
          env:
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # The replicas' certificate covers only the names that include the namespace.
            - name: DOMAIN
              value: remuda.$(POD_NAMESPACE).svc
            - name: REMUDA_AGENT__ENDPOINTS
              value: remuda-0.$(DOMAIN):7400,remuda-1.$(DOMAIN):7400,remuda-2.$(DOMAIN):7400
          ports:
            - {name: jobs, containerPort: 7500}
            - {name: admin, containerPort: 7501}
          # A pod is ready while it serves a worker, so a rollout with bad settings does not replace the working pods.
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
            periodSeconds: 5
          # Raise these to what your jobs need.
          resources:
            requests: {cpu: 250m, memory: 256Mi}
          securityContext:
            # The agent needs root to run jobs as a separate user.
            runAsUser: 0
            allowPrivilegeEscalation: false
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: settings, mountPath: /etc/remuda}
            - {name: ca, mountPath: /etc/remuda-ca}
            - {name: join, mountPath: /etc/remuda-join}
            - {name: state, mountPath: /var/lib/remuda/agent}
      volumes:
        - name: settings
          configMap: {name: remuda-workers}
        - name: ca
          configMap: {name: remuda-ca}
        # With the default mode, jobs could read the token.
        - name: join
          secret: {secretName: remuda-join, defaultMode: 0400}
        - name: state
          emptyDir: {}
