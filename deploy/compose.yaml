# Three nodes on one machine. Put QUORATE_SECRET and QUORATE_ROOT_PASSWORD in a file .env beside this one; see README.md.
name: quorate

x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  environment:
    QUORATE_SECRET: ${QUORATE_SECRET:?generate one with `openssl rand -hex 32`}
    QUORATE_ROOT_PASSWORD: ${QUORATE_ROOT_PASSWORD:?generate one with `openssl rand -hex 16`}
    # For `docker compose exec quorate-1 quorate …`.
    QUORATE_USER: root:${QUORATE_ROOT_PASSWORD}
  healthcheck:
    # The image has no HTTP client, and `quorate status` would fail once root's password is changed.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/2381; printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3; grep -q '^HTTP/... 200' <&3
    interval: 5s
    timeout: 15s
    start_period: 1m
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  quorate-1:
    <<: *node
    command: >-
      serve --data /var/lib/quorate --name quorate-1
      --listen-client 0.0.0.0:2379 --listen-metrics-urls http://127.0.0.1:2381
      --advertise quorate-1:2380 --peers quorate-1:2380,quorate-2:2380,quorate-3:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data-1:/var/lib/quorate"]
  quorate-2:
    <<: *node
    command: >-
      serve --data /var/lib/quorate --name quorate-2
      --listen-client 0.0.0.0:2379 --listen-metrics-urls http://127.0.0.1:2381
      --advertise quorate-2:2380 --peers quorate-1:2380,quorate-2:2380,quorate-3:2380
    ports: ["127.0.0.1:2389:2379"]
    volumes: ["data-2:/var/lib/quorate"]
  quorate-3:
    <<: *node
    command: >-
      serve --data /var/lib/quorate --name quorate-3
      --listen-client 0.0.0.0:2379 --listen-metrics-urls http://127.0.0.1:2381
      --advertise quorate-3:2380 --peers quorate-1:2380,quorate-2:2380,quorate-3:2380
    ports: ["127.0.0.1:2399:2379"]
    volumes: ["data-3:/var/lib/quorate"]

volumes:
  data-1:
  data-2:
  data-3:
