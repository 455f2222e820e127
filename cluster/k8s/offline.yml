# A patch for the StatefulSet. Its pods then mount their volumes without starting a replica, so that you can restore or
# recover the data. Applying the manifests again undoes it. See docs/operations/containers.md.
spec:
  template:
    spec:
      # As process 1, `sleep` ignores SIGTERM, so there is no point in waiting for it.
      terminationGracePeriodSeconds: 1
      containers:
        - name: replica
          command: [sleep]
          args: [infinity]
          readinessProbe: null
