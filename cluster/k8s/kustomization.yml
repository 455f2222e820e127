# Replicas and workers, with TLS and accounts. docs/operations/containers.md shows how to install and operate them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

namespace: remuda

images:
  - {name: remuda, newName: remuda, newTag: latest}

replicas:
  # The cluster's members must change along with this number. See "Change the number of replicas" in the manual.
  - {name: remuda, count: 3}
  # Delete this entry if an autoscaler manages the workers.
  - {name: remuda-workers, count: 2}

resources:
  - namespace.yml
  - remuda.yml
  - workers.yml

# Replicas and agents reload certificates, so these keep their names and a renewal restarts no pod.
secretGenerator:
  - name: remuda-certs
    files: [certs/ca.pem, certs/remuda.pem, certs/remuda.key]
    options: {disableNameSuffixHash: true}
configMapGenerator:
  - name: remuda-ca
    files: [certs/ca.pem]
    options: {disableNameSuffixHash: true}
  # This name includes a hash of the file, so a change to the settings replaces the workers' pods.
  - name: remuda-workers
    files: [agent.toml]
