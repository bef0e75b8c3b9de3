# An example configuration for Prometheus. Replace the targets, and keep the job names, which alerts.yml uses.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Each control node's listen_http.
  - job_name: sandkeeper-server
    static_configs:
      - targets: [node-1.internal:7602, node-2.internal:7602, node-3.internal:7602]
        labels: {cluster: main}

  # Each agent's listen_http.
  - job_name: sandkeeper-agent
    static_configs:
      - targets: [worker-1.internal:7606]
        labels: {cluster: main}

  # Each gateway's listen_metrics.
  - job_name: sandkeeper-gateway
    static_configs:
      - targets: [gateway-1.internal:7607]
        labels: {cluster: main}
