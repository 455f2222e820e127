# Settings for each node's kubelet.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDNS: [10.200.0.1]
clusterDomain: cluster.local
resolvConf: ""
# Update mounted secrets sooner than the default of a minute.
syncFrequency: 15s

# Only the test can reach the cluster's network.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}

# Accept the machine as it is, and do not change it.
protectKernelDefaults: true
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
volumePluginDir: /run/flex

# Keep images and pods even if other programs fill the machine's disk or memory.
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
