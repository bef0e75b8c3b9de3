# Three control nodes, two agents and a gateway on one machine, for evaluation. See docs/operate/compose.md.
#   docker compose -f deploy/compose.yaml up --build --wait
#   docker compose -f deploy/compose.yaml exec node-1 sandkeeper cluster status
# The cluster requires TLS and credentials. Only the gateway and node-1's monitoring port are published, on loopback.
name: sandkeeper

# Only the service tls builds the image. Otherwise every service would build its own under the same name, concurrently.
x-image: &image
  image: sandkeeper
  pull_policy: never
  restart: unless-stopped

x-tls-env: &tls-env
  SANDKEEPER_TLS_DIR: /tls
  # For the command line in the container.
  SANDKEEPER_CA_FILE: /client/ca.crt
  SANDKEEPER_CERT_FILE: /client/tls.crt
  SANDKEEPER_KEY_FILE: /client/tls.key

x-unprivileged: &unprivileged
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-server: &server
  <<: [*image, *unprivileged]
  depends_on:
    tls: { condition: service_completed_successfully }
  # A node transfers leadership and closes its log within 10 s.
  stop_grace_period: 30s
  healthcheck:
    # The node is ready once it has caught up with a leader.
    test: ["CMD", "curl", "--fail", "--silent", "--show-error", "--noproxy", "*", "--max-time", "2", "http://127.0.0.1:7602/readyz"]
    interval: 5s
    timeout: 3s
    retries: 6
    start_period: 30s

x-server-env: &server-env
  <<: *tls-env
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

# For volumes. A container's own /dev lacks the loop devices that are created after its start.
x-devices: &devices /dev:/dev

x-agent-env: &agent-env
  SANDKEEPER_RUNTIME: oci
  SANDKEEPER_HOST_PROGRAMS: "true"
  <<: *tls-env
  SANDKEEPER_DATA_DIR: /data
  SANDKEEPER_SERVERS: node-1:7600,node-2:7600,node-3:7600
  SANDKEEPER_STORE_ACCESS: relay
  SANDKEEPER_SLOTS: "4"
  SANDKEEPER_CPU: "1"
  SANDKEEPER_MEMORY: 1GiB

services:
  # Creates the CA and each missing certificate, and exits. Only this service sees the root key.
  tls:
    <<: *image
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    restart: "no"
    user: root
    network_mode: none
    # Otherwise each container leaves an anonymous volume behind.
    tmpfs: [/data]
    entrypoint: [sh, -ec]
    command:
      - |
        [ -e /pki/ca.crt ] || sandkeeper tls init /pki
        issue() {
          dir=/out/$$1
          shift
          [ -e "$$dir/tls.crt" ] || sandkeeper tls issue /pki "$$@" --out "$$dir"
          chmod 0700 "$$dir"
          chown -R sandkeeper: "$$dir"
        }
        for name in node-1 node-2 node-3; do issue $$name node/$$name --host $$name,localhost; done
        for name in agent-1 agent-2; do issue $$name agent/$$name; done
        issue admin admin/compose --ttl 3650d
        issue viewer viewer/health-check --ttl 3650d
    volumes:
      - pki:/pki
      - node-1-tls:/out/node-1
      - node-2-tls:/out/node-2
      - node-3-tls:/out/node-3
      - agent-1-tls:/out/agent-1
      - agent-2-tls:/out/agent-2
      - admin-tls:/out/admin
      - viewer-tls:/out/viewer
  node-1:
    <<: *server
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-1, SANDKEEPER_ADVERTISE_API: "node-1:7600", SANDKEEPER_ADVERTISE_PEER: "node-1:7601" }
    volumes: ["node-1:/data", "node-1-tls:/tls", "admin-tls:/client:ro"]
    ports: ["127.0.0.1:7602:7602"]
  node-2:
    <<: *server
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-2, SANDKEEPER_ADVERTISE_API: "node-2:7600", SANDKEEPER_ADVERTISE_PEER: "node-2:7601" }
    volumes: ["node-2:/data", "node-2-tls:/tls", "admin-tls:/client:ro"]
  node-3:
    <<: *server
    command: [server]
    environment: { <<: *server-env, SANDKEEPER_NAME: node-3, SANDKEEPER_ADVERTISE_API: "node-3:7600", SANDKEEPER_ADVERTISE_PEER: "node-3:7601" }
    volumes: ["node-3:/data", "node-3-tls:/tls", "admin-tls:/client:ro"]
  agent-1:
    <<: *agent
    command: [agent]
    environment: { <<: *agent-env, SANDKEEPER_AGENT_ID: agent-1, SANDKEEPER_HOST: agent-1 }
    volumes: ["agent-1:/data", "agent-1-tls:/tls", "viewer-tls:/client:ro", *devices]
  agent-2:
    <<: *agent
    command: [agent]
    environment: { <<: *agent-env, SANDKEEPER_AGENT_ID: agent-2, SANDKEEPER_HOST: agent-2 }
    volumes: ["agent-2:/data", "agent-2-tls:/tls", "viewer-tls:/client:ro", *devices]
  # Creates the gateway's token once, and exits. A certificate would lack the grant for these agents' runtime.
  gateway-token:
    <<: [*image, *unprivileged]
    restart: "no"
    depends_on:
      node-1: { condition: service_healthy }
    environment: *server-env
    entrypoint: [sh, -ec]
    command:
      - |
        cp /client/ca.crt /data/
        [ ! -e /data/token ] || exit 0
        umask 077
        sandkeeper token create "gateway-$$(date +%s)" --role gateway --grant process > /data/token.new
        mv /data/token.new /data/token
    volumes: ["gateway:/data", "admin-tls:/client:ro"]
  gateway:
    <<: [*image, *unprivileged]
    command: [gateway]
    depends_on:
      gateway-token: { condition: service_completed_successfully }
    # Must exceed shutdown_timeout (30 s) by more than 10 s.
    stop_grace_period: 60s
    environment:
      SANDKEEPER_SERVERS: node-1:7600,node-2:7600,node-3:7600
      SANDKEEPER_CA_FILE: /data/ca.crt
      SANDKEEPER_TOKEN_FILE: /data/token
      SANDKEEPER_LISTEN: 0.0.0.0:7603
      SANDKEEPER_DOMAIN: localhost:7603
      SANDKEEPER_DNS_LISTEN: "off"
    healthcheck:
      test: ["CMD", "curl", "--fail", "--silent", "--show-error", "--noproxy", "*", "--max-time", "2", "http://127.0.0.1:7603/healthz"]
      interval: 5s
      timeout: 3s
      retries: 6
      start_period: 30s
    volumes: ["gateway:/data:ro"]
    ports: ["127.0.0.1:7603:7603"]

volumes:
  gateway:
  node-1:
  node-2:
  node-3:
  agent-1:
  agent-2:
  pki:
  node-1-tls:
  node-2-tls:
  node-3-tls:
  agent-1-tls:
  agent-2-tls:
  admin-tls:
  viewer-tls:
