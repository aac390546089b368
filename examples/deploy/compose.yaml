# A replicated service in three containers. The same file bootstraps and restarts the cluster. From this directory:
#
#   REPLIKV_SECRET=$(openssl rand -base64 32) docker compose up --build
#
# Store the secret in a `.env` file in this directory so that later commands use the same one. All three containers run
# on one host, so the cluster survives the loss of a container but not of the host.

# Volumes are named after the project, which defaults to the directory name. Without a fixed name, running this file
# from a renamed directory would start an empty cluster.
name: service

x-service: &service
  build: {context: ../.., dockerfile: examples/deploy/Dockerfile}
  command: [python, service.py]
  restart: unless-stopped
  stop_grace_period: 30s
  tmpfs: /tmp # cleared on restart, so a stale READY_FILE cannot pass the health check
  healthcheck: # passes once the member has caught up, and keeps passing if quorum is lost later
    test: [CMD, test, -f, /tmp/ready]
    interval: 2s
    start_period: 1m

x-environment: &environment
  MEMBERS: a=a:7001,b=b:7001,c=c:7001
  JOIN: a:7001,b:7001,c:7001
  LISTEN: "[::]:7001" # IPv6 and IPv4, or IPv4 alone on a host without IPv6
  DATA_DIR: /data/replikv
  READY_FILE: /tmp/ready
  REPLIKV_SECRET: ${REPLIKV_SECRET:?set it to a secret shared by all members}

services:
  a:
    <<: *service
    environment: {<<: *environment, NODE: a}
    volumes: [a:/data]
  b:
    <<: *service
    environment: {<<: *environment, NODE: b}
    volumes: [b:/data]
  c:
    <<: *service
    environment: {<<: *environment, NODE: c}
    volumes: [c:/data]

volumes:
  a:
  b:
  c:
