# Three nodes on one machine:
#
#     docker compose --file deploy/docker/compose.yaml up --build --detach --wait
#     docker compose --file deploy/docker/compose.yaml exec n1 kvorum auth enable --admin admin
#     docker compose --file deploy/docker/compose.yaml exec n1 kvorum status
#
# The second command prints the token of an administrator. README.md explains how programs connect, and how to
# replace a node.
name: kvorum

x-container: &container
  image: kvorum:0.15.0
  # The image is built here. No registry has it.
  pull_policy: never
  # All containers write only to their volume and need no capabilities.
  read_only: true
  tmpfs:
    - /tmp
  cap_drop:
    - ALL
  security_opt:
    - no-new-privileges:true
  mem_limit: 1g

x-node: &node
  <<: *container
  # A node needs up to 20 s to transfer its leadership, finish pending calls and flush its state.
  stop_grace_period: 60s
  # This also restarts a node after the exit statuses 2 and 3, although a restart does not help.
  restart: unless-stopped
  depends_on:
    certificates:
      condition: service_completed_successfully

x-settings: &settings
  # The first of these nodes creates the cluster when all are empty. Otherwise, an empty node joins.
  KVORUM_BOOTSTRAP_NODES: &nodes n1:7111,n2:7112,n3:7113
  KVORUM_BOOTSTRAP_ACCESS_CONTROL: "on"
  KVORUM_JOIN: *nodes
  KVORUM_PEER_PORT: "7101"
  KVORUM_MEMORY_BYTES: "1073741824"
  KVORUM_TARGET: kvorum://n1:7111,n2:7112,n3:7113
  KVORUM_TLS_CA: /certs/ca.crt
  KVORUM_TLS_CERT: /certs/node.crt
  KVORUM_TLS_KEY: /certs/node.key

services:
  # Creates a CA, and at each start a new certificate for all nodes, which is valid for a year.
  certificates:
    <<: *container
    # Only one service builds the image. Parallel builds of the same tag can fail.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    network_mode: none
    entrypoint: [sh, -ec]
    command:
      - |
        cd /var/lib/kvorum
        [ -e ca.crt ] || kvorum certs ca --dir .
        kvorum certs node node n1 n2 n3 n4 n5 n6 localhost --dir .
    volumes:
      # A new volume gets the owner of this directory of the image.
      - certificates:/var/lib/kvorum
  n1:
    <<: *node
    command: [node]
    environment:
      <<: *settings
      KVORUM_LISTEN: 0.0.0.0:7111
      KVORUM_ADVERTISE: n1:7111
    ports:
      - 127.0.0.1:7111:7111
    volumes:
      - n1:/var/lib/kvorum
      - certificates:/certs:ro
  n2:
    <<: *node
    command: [node]
    environment:
      <<: *settings
      KVORUM_LISTEN: 0.0.0.0:7112
      KVORUM_ADVERTISE: n2:7112
    ports:
      - 127.0.0.1:7112:7112
    volumes:
      - n2:/var/lib/kvorum
      - certificates:/certs:ro
  n3:
    <<: *node
    command: [node]
    environment:
      <<: *settings
      KVORUM_LISTEN: 0.0.0.0:7113
      KVORUM_ADVERTISE: n3:7113
    ports:
      - 127.0.0.1:7113:7113
    volumes:
      - n3:/var/lib/kvorum
      - certificates:/certs:ro

volumes:
  certificates:
  n1:
  n2:
  n3:
