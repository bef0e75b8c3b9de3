# Three control nodes and two agents on one machine, for evaluation and as an example.
#   docker compose -f deploy/compose.yaml up --build --wait
#   docker compose -f deploy/compose.yaml exec node-1 sandkeeper cluster status
# There is no TLS or authentication, and API access gives root on this machine. Only node-1's HTTP port is
# published, on loopback.
name: sandkeeper

# Only node-1 builds the image. Otherwise every service would build its own under the same name, concurrently.
x-image: &image
  image: sandkeeper
  pull_policy: never
  restart: unless-stopped

x-server: &server
  <<: *image
  # A node transfers leadership and closes its log within 10 s.
  stop_grace_period: 30s
  ulimits:
    nofile: 524288
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    # The node is ready once it has caught up with a leader.
    test: ["CMD", "curl", "--fail", "--silent", "--show-error", "--noproxy", "*", "--max-time", "2", "http://127.0.0.1:7602/readyz"]
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 30s

x-server-env: &server-env
  SANDKEEPER_DATA_DIR: /data
  SANDKEEPER_LISTEN_API: 0.0.0.0:7600
  SANDKEEPER_LISTEN_PEER: 0.0.0.0:7601
  SANDKEEPER_LISTEN_HTTP: 0.0.0.0:7602
  SANDKEEPER_JOIN: node-1:7601,node-2:7601,node-3:7601
  SANDKEEPER_BOOTSTRAP_EXPECT: "3"
  # For `docker compose exec node-1 sandkeeper …`.
  SANDKEEPER_SERVERS: node-1:7600,node-2:7600,node-3:7600

x-agent: &agent
  <<: *image
  # Sandboxes need namespaces and cgroups. Recreating this container kills its sandboxes, so use systemd on real
  # worker machines (deploy/systemd).
  user: root
  privileged: true
  # cgroup v2 delegates controllers only from a cgroup without processes, and the container's own cgroup has some.
  cgroup: host
  # If a shim is killed, process 1 must reap its children.
  init: true
  stop_grace_period: 30s
  ulimits:
    nofile: 524288
  depends_on:
    node-1: { condition: service_started }
    node-2: { condition: service_started }
    node-3: { condition: service_started }
  healthcheck:
    test: ["CMD-SHELL", "sandkeeper --deadline 2s agents get \"$$SANDKEEPER_AGENT_ID\" -o json | grep -q AGENT_STATUS_READY"]
    interval: 10s
    timeout: 4s
    retries: 3
    start_period: 30s

x-agent-env: &agent-env
  SANDKEEPER_DATA_DIR: /data
  SANDKEEPER_SERVERS: node-1:7600,node-2:7600,node-3:7600
  SANDKEEPER_SLOTS: "4"
  SANDKEEPER_CPU: "1"
  SANDKEEPER_MEMORY: 1GiB

services:
  node-1:
    <<: *server
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-1, SANDKEEPER_ADVERTISE_API: "node-1:7600", SANDKEEPER_ADVERTISE_PEER: "node-1:7601" }
    volumes: ["node-1:/data"]
    ports: ["127.0.0.1:7602:7602"]
  node-2:
    <<: *server
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-2, SANDKEEPER_ADVERTISE_API: "node-2:7600", SANDKEEPER_ADVERTISE_PEER: "node-2:7601" }
    volumes: ["node-2:/data"]
  node-3:
    <<: *server
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-3, SANDKEEPER_ADVERTISE_API: "node-3:7600", SANDKEEPER_ADVERTISE_PEER: "node-3:7601" }
    volumes: ["node-3:/data"]
  agent-1:
    <<: *agent
    command: [agent]
    environment: { <<: *agent-env, SANDKEEPER_AGENT_ID: agent-1, SANDKEEPER_HOST: agent-1 }
    volumes: ["agent-1:/data"]
  agent-2:
    <<: *agent
    command: [agent]
    environment: { <<: *agent-env, SANDKEEPER_AGENT_ID: agent-2, SANDKEEPER_HOST: agent-2 }
    volumes: ["agent-2:/data"]

volumes:
  node-1:
  node-2:
  node-3:
  agent-1:
  agent-2:
