# Values that the test adds to every Helm command.
image: { pullPolicy: Never }
server:
  resources:
    requests: { cpu: 200m, memory: 256Mi }
