# A trial setup with three replicas on one machine, each with its own volume. Build the image from packaging/Containerfile as described
# in docs/operations/containers.md, and then run:
#   docker compose --file cluster/compose.yml up --detach
# Clients and agents connect to ports 7400, 7410 and 7420 on loopback, or on the loopback address in REMUDA_HOST, and need an
# account. There is no TLS, so this setup does not serve other machines.
name: remuda

x-replica: &replica
  image: remuda
  restart: unless-stopped
  # Must exceed `shutdown.deadline_ms`, so that a leader has time to transfer its leadership.
  stop_grace_period: 30s
  healthcheck:
    # The command is a single string, because podman-compose garbles the list form.
    test: bash -c 'exec 3<>/dev/tcp/127.0.0.1/7402; printf "GET /readyz HTTP/1.0\r\n\r\n" >&3; grep -q " 200 " <&3'
    interval: 5s
    start_period: 1m

# These variables override the settings in the image's /etc/remuda/server.toml.
x-settings: &settings
  REMUDA_ENDPOINTS: unix:/var/lib/remuda/replica/admin.sock
  REMUDA_SERVER__ACCESS__REQUIRED: 'true'
  REMUDA_SERVER__CLUSTER: 1=replica-1:7401 2=replica-2:7401 3=replica-3:7401
  REMUDA_SERVER__INSECURE: 'true'
  REMUDA_SERVER__LISTEN__CLIENT: 0.0.0.0:7400
  REMUDA_SERVER__LISTEN__PEER: 0.0.0.0:7401

services:
  replica-1:
    <<: *replica
    environment:
      <<: *settings
      REMUDA_SERVER__REPLICA_ID: 1
      REMUDA_SERVER__ADVERTISE__CLIENT: ${REMUDA_HOST:-127.0.0.1}:7400
    ports: ['${REMUDA_HOST:-127.0.0.1}:7400:7400']
    volumes: ['replica-1:/var/lib/remuda/replica']
  replica-2:
    <<: *replica
    environment:
      <<: *settings
      REMUDA_SERVER__REPLICA_ID: 2
      REMUDA_SERVER__ADVERTISE__CLIENT: ${REMUDA_HOST:-127.0.0.1}:7410
    ports: ['${REMUDA_HOST:-127.0.0.1}:7410:7400']
    volumes: ['replica-2:/var/lib/remuda/replica']
  replica-3:
    <<: *replica
    environment:
      <<: *settings
      REMUDA_SERVER__REPLICA_ID: 3
      REMUDA_SERVER__ADVERTISE__CLIENT: ${REMUDA_HOST:-127.0.0.1}:7420
    ports: ['${REMUDA_HOST:-127.0.0.1}:7420:7400']
    volumes: ['replica-3:/var/lib/remuda/replica']

volumes:
  replica-1: {name: '${COMPOSE_PROJECT_NAME:-remuda}-replica-1'}
  replica-2: {name: '${COMPOSE_PROJECT_NAME:-remuda}-replica-2'}
  replica-3: {name: '${COMPOSE_PROJECT_NAME:-remuda}-replica-3'}
