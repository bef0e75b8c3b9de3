# Values that reach the branches of the templates that the defaults do not.
image: { tag: other, pullPolicy: Always, pullSecrets: [registry] }
logFormat: json
storeCredentialsSecret: store
server:
  antiAffinity: preferred
  serviceType: NodePort
  serviceAnnotations: { example.com/note: "yes" }
  settings: { catch_up_entries: 1000000, placement: binpack, history: { retain_bytes: 2GiB } }
  env: [{ name: SANDKEEPER_LOG_LEVEL, value: warn }]
  podAnnotations: { prometheus.io/scrape: "false" }
  nodeSelector: { disk: ssd }
  tolerations: [{ operator: Exists }]
  priorityClassName: high
  serviceAccountName: store
  podLabels: { example.com/team: server }
  extraVolumes: [{ name: server-extra, emptyDir: {} }]
  extraVolumeMounts: [{ name: server-extra, mountPath: /mnt/extra }]
nonVoters:
  replicas: 1
  serviceType: NodePort
  serviceAnnotations: { example.com/note: non-voters }
  tolerations: [{ key: example.com/data, operator: Exists }]
agent:
  updateStrategy: OnDelete
  registrySecret: logins
  podLabels: { example.com/team: agent }
  extraVolumes: [{ name: agent-extra, emptyDir: {} }]
  extraVolumeMounts: [{ name: agent-extra, mountPath: /mnt/extra }]
  monitoringPort: 0
  env: [{ name: SANDKEEPER_LOG_LEVEL, value: info }]
  settings: { userns: false, plain_http: ["registry.internal:5000"], labels: { example.com/zone: a } }
gateway:
  httpsSecret: https
  podLabels: { example.com/team: gateway }
  extraVolumes: [{ name: gateway-extra, emptyDir: {} }]
  extraVolumeMounts: [{ name: gateway-extra, mountPath: /mnt/extra }]
  monitoringPort: 0
  serviceType: LoadBalancer
  settings: { domain: sandboxes.example, ssh_template: default/box }
