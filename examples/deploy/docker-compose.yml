# The cluster of raft_config.example.json, with two Redis gateways, a gRPC server and the dashboard.
# docs/guide/deployment.md explains it. It is meant for one machine: the containers talk in plain text, and ports are
# published on loopback only.
name: nokv

x-server: &server
  image: nokv
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 1m
  depends_on:
    seed: {condition: service_completed_successfully}

x-topology: &topology ../../raft_config.example.json:/srv/raft_config.json:ro

services:
  # Gives store 1 the first region. It does nothing once a meta-root has run, so a store that has lost its volume is
  # rebuilt from the others.
  seed:
    image: nokv
    build: {context: ../.., dockerfile: examples/deploy/Containerfile}
    entrypoint: [sh, -ec]
    command:
      - |
        if find /srv/roots -mindepth 2 | grep -q .; then exit; fi
        ls -A /var/lib/nokv | grep -q . || python -c 'import nokv; nokv.open("/var/lib/nokv").close()'
        nokv migrate init --db /var/lib/nokv --store 1 --region 1 --peer 101
    volumes:
      - store-1:/var/lib/nokv
      - meta-root-1:/srv/roots/1:ro
      - meta-root-2:/srv/roots/2:ro
      - meta-root-3:/srv/roots/3:ro

  meta-root-1:
    <<: *server
    command: >-
      meta-root --node-id 1
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "meta-root-1:/var/lib/nokv"]

  meta-root-2:
    <<: *server
    command: >-
      meta-root --node-id 2
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "meta-root-2:/var/lib/nokv"]

  meta-root-3:
    <<: *server
    command: >-
      meta-root --node-id 3
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "meta-root-3:/var/lib/nokv"]

  coordinator-1:
    <<: *server
    command: >-
      coordinator --replicas 3
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology]

  store-1:
    <<: *server
    command: >-
      serve --store-id 1
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "store-1:/var/lib/nokv"]

  store-2:
    <<: *server
    command: >-
      serve --store-id 2
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "store-2:/var/lib/nokv"]

  store-3:
    <<: *server
    command: >-
      serve --store-id 3
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology, "store-3:/var/lib/nokv"]

  # Gives the first region its other two replicas. The coordinator keeps three from then on.
  expand:
    <<: *server
    restart: on-failure:20
    depends_on: [store-1, store-2, store-3]
    command: >-
      migrate expand --addr store-1:20160 --region 1 --target 2:201@store-2:20160 --target 3:301@store-3:20160

  # --announce-addr is for clients of Sentinel on the host. Leave it out if they run in containers of this network.
  redis-1:
    <<: *server
    command: >-
      redis --addr 0.0.0.0:6379 --announce-addr 127.0.0.1:6379
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology]
    hostname: redis-1
    ports: ["127.0.0.1:6379:6379"]

  redis-2:
    <<: *server
    command: >-
      redis --addr 0.0.0.0:6379 --announce-addr 127.0.0.1:6380
      --config /srv/raft_config.json --scope docker --insecure-listen --metrics-addr 127.0.0.1:9160
    volumes: [*topology]
    hostname: redis-2
    ports: ["127.0.0.1:6380:6379"]

  grpc:
    <<: *server
    command: grpc --db coordinator-1:2379 --addr 0.0.0.0:50051 --insecure-listen --metrics-addr 127.0.0.1:9160
    ports: ["127.0.0.1:50051:50051"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9160/readyz', timeout=5)"]
      interval: 5s
      start_period: 1m

  dashboard:
    <<: *server
    command: dashboard --db coordinator-1:2379 --addr 0.0.0.0:8379 --insecure-listen --metrics-addr 127.0.0.1:9160
    ports: ["127.0.0.1:8379:8379"]

volumes:
  meta-root-1:
  meta-root-2:
  meta-root-3:
  store-1:
  store-2:
  store-3:
