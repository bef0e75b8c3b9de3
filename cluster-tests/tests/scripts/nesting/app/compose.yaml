services:
  web:
    build: .
    ports: ["8000:80"]
    init: true
    restart: always
    depends_on:
      redis: { condition: service_healthy }
  redis:
    # The registry is the mirror of Docker Hub.
    image: tools
    # Redis saves only when it is stopped gracefully.
    command: [redis-server, --protected-mode, "no", --dir, /data]
    restart: always
    volumes: ["data:/data"]
    healthcheck: { test: [CMD, redis-cli, ping], interval: 3s }
volumes:
  data:
