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
  stop_grace_period: 40s # a running job gets 20 s, and the final backup follows
  tmpfs: /tmp # cleared on restart, so a stale READY_FILE cannot pass the health check
  # Passes once it is safe to restart the next member, and keeps passing if the quorum is lost later. For a rolling
  # restart, run `docker compose up --wait --force-recreate a`, and then the same for b and c.
  healthcheck:
    test: [CMD, test, -f, /tmp/ready]
    interval: 2s
    start_period: 1m

x-environment: &environment
  REPLIKV_MEMBERS: a=a:7001,b=b:7001,c=c:7001
  REPLIKV_JOIN: a:7001,b:7001,c:7001
  REPLIKV_LISTEN: "[::]:7001" # IPv6 and IPv4, or IPv4 alone on a host without IPv6
  REPLIKV_DATA_DIR: /data/replikv
  READY_FILE: /tmp/ready
  REPLIKV_SECRET: ${REPLIKV_SECRET:?set it to a secret shared by all members}

services:
  a:
    <<: *service
    environment: {<<: *environment, REPLIKV_NODE: a}
    volumes: [a:/data]
  b:
    <<: *service
    environment: {<<: *environment, REPLIKV_NODE: b}
    volumes: [b:/data]
  c:
    <<: *service
    environment: {<<: *environment, REPLIKV_NODE: c}
    volumes: [c:/data]

volumes:
  a:
  b:
  c:
