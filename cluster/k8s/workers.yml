# Agents with the settings in agent.toml. Apply this file through kustomization.yml. The pods start once the secret
# `remuda-join` exists. See docs/operations/containers.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: remuda-workers
  labels: &labels {app.kubernetes.io/name: remuda-workers}
spec:
  selector: {matchLabels: *labels}
  # Stop an old pod only after a new one has become ready.
  strategy:
    rollingUpdate: {maxUnavailable: 0}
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
          # An agent whose workers have all retired writes the file `retired`, which fails the liveness probe. The next
          # container starts with an empty state directory, and so joins as a new agent with new workers.
          command:
            - sh
            - -euc
            - |
              state=/var/lib/remuda/agent
              if [ -e $state/retired ]; then
                find $state -mindepth 1 -maxdepth 1 ! -name retired -exec rm -rf --one-file-system {} +
                rm $state/retired
              fi
              exec remuda "$@"
            - remuda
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
          livenessProbe:
            exec: {command: [test, '!', -e, /var/lib/remuda/agent/retired]}
            periodSeconds: 5
            # A job that overloads the node must not cause a restart.
            timeoutSeconds: 600
            failureThreshold: 2
          # A pod becomes ready once its worker has passed its checks, so broken pods do not replace the working ones.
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
