# The `namespace` in kustomization.yml overrides this name.
apiVersion: v1
kind: Namespace
metadata:
  name: remuda
