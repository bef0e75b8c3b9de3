# docs/operate/kubernetes.md explains how to install the chart. Each `settings` map takes the keys of docs/reference/configuration.md.

image:
  # Build it from deploy/Dockerfile, and push it to your registry.
  repository: sandkeeper
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets for pulling this image.
  pullSecrets: []

# text or json.
logFormat: text

# Like server.storeCredentialsSecret, but agents get it too, and use the volume store directly. Each agent can then
# reach every volume. These credentials must not reach the backups.
storeCredentialsSecret: ""

# Renders templates/restore.yaml. It is only for `helm template`; see "Restore" in docs/operate/kubernetes.md.
restore: false

server:
  # Read "Scale the control nodes" in docs/operate/kubernetes.md before you change this in a running cluster.
  replicas: 3
  # Default: RELEASE-server-tls.
  tlsSecret: ""
  # A Secret with the variables for volume_store and backup_store, such as AWS_ACCESS_KEY_ID. Only control nodes get it.
  # They relay the data of volumes for the agents, unless those have the top-level storeCredentialsSecret.
  # If control nodes get their access in another way, set agent.settings.store_access to relay.
  storeCredentialsSecret: ""
  # For example: {volume_store: "s3://sandkeeper/production", history: {retain_bytes: 2GiB}}
  settings: {}
  # These cannot be changed after the installation.
  storage:
    size: 20Gi
    # Default: the cluster's default class. Use SSDs, because every write waits for an fsync.
    className: ""
  # required: one control node per machine. preferred: several may share a machine.
  antiAffinity: required
  serviceType: ClusterIP
  serviceAnnotations: {}
  # A CPU limit can delay heartbeats and cause elections.
  resources:
    requests: { cpu: 500m, memory: 1Gi }
  env: []
  # Added to the pod's `volumes` and to the container's `volumeMounts`.
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  serviceAccountName: ""

# Control nodes that serve reads, watches and tasks, but do not vote. They take all other values from `server`.
nonVoters:
  # Read "Add non-voters" in docs/operate/kubernetes.md before you change this. Each needs a certificate in server.tlsSecret.
  replicas: 0
  # For their own Service, RELEASE-non-voter.
  serviceType: ClusterIP
  serviceAnnotations: {}
  # Default: those of `server`.
  nodeSelector: {}
  tolerations: []

agent:
  enabled: true
  # One certificate for all agents, with which each can reach the others' volumes. Default: RELEASE-agent-tls.
  tlsSecret: ""
  # A Secret with a join token under the key `token`, in place of tlsSecret. Each agent then gets its own certificate.
  joinTokenSecret: ""
  # A Secret of the type kubernetes.io/dockerconfigjson, with the logins for the images of sandboxes.
  registrySecret: ""
  # For example: {slots: 64, memory: 48GiB, network_nat: true, labels: {zone: a}}
  settings:
    # Keep this above the kubelet's eviction threshold, which is 15% by default.
    disk_reserve: 20%
  # A directory on each machine. Default: /var/lib/RELEASE-agent.
  dataDir: ""
  # oci, containerd, or auto: oci, except on a machine whose agent has used containerd, or if settings has runtime classes.
  runtime: auto
  # The machine's containerd. For k3s: /run/k3s/containerd/containerd.sock and /var/lib/rancher/k3s/agent/containerd.
  containerd:
    socket: /run/containerd/containerd.sock
    root: /var/lib/containerd
  # Plain HTTP for metrics and probes, on the machine's address. 0 disables the port and the probes.
  monitoringPort: 7606
  # RollingUpdate or OnDelete.
  updateStrategy: RollingUpdate
  # Requests reserve capacity on the machine. Limits would have no effect, because the agent leaves the pod's cgroup.
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  # Kubernetes does not count what sandboxes use, so agents run only on machines with this label.
  nodeSelector:
    sandkeeper/agent: "true"
  tolerations:
    - { key: sandkeeper/agent, operator: Exists }
  # The kubelet neither evicts nor rejects a pod of this class when its machine is short of disk space or memory.
  priorityClassName: system-node-critical
  serviceAccountName: ""

gateway:
  enabled: true
  replicas: 2
  # Default: RELEASE-gateway-tls.
  tlsSecret: ""
  # Adds a CronJob that renews the certificate in that Secret with the control nodes' issuer. It may change only that Secret.
  renewCertificate: true
  # A Secret of the type kubernetes.io/tls, for DOMAIN and *.DOMAIN. With it, the gateway serves HTTPS.
  httpsSecret: ""
  # For example: {domain: sandboxes.example, behind_tls_proxy: true}. ssh_template adds port 22 to the Service.
  # e2b_queue_timeout (50s) is how long E2B's creates wait for capacity. An Ingress must allow requests of that length.
  settings: {}
  # Plain HTTP for metrics and probes. With 0, the probes only check that the public port is open.
  monitoringPort: 7607
  # Must exceed the setting shutdown_timeout (30 s) by more than 15 s.
  terminationGracePeriodSeconds: 60
  serviceType: ClusterIP
  serviceAnnotations: {}
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  serviceAccountName: ""
