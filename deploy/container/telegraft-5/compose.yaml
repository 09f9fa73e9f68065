# A cluster of five hosts on one computer, to try Telegraft. After `make image`:
#
#   docker compose -f deploy/container/telegraft-5/compose.yaml up -d
#
# The client ports are published on this computer's loopback only, because they have no authentication.

x-program: &program
  image: ${TELEGRAFT_IMAGE:-localhost/telegraft:latest}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-host: &host
  <<: *program
  restart: unless-stopped
  # For shutdown.delay, shutdown.grace, and the last writes to the disk.
  stop_grace_period: 45s
  healthcheck:
    # The image has no HTTP client.
    test: >-
      bash -c 'exec 3<>/dev/tcp/127.0.0.1/7402 && printf "GET /readyz HTTP/1.0\r\n\r\n" >&3 &&
      head -1 <&3 | grep -qw 200'
    interval: 5s
    start_period: 1m

x-settings: &settings
  TELEGRAFT_CLIENT_LISTEN: 0.0.0.0:7400
  TELEGRAFT_PEER_LISTEN: 0.0.0.0:7401
  TELEGRAFT_HTTP_LISTEN: 0.0.0.0:7402
  TELEGRAFT_HOSTS: >-
    1=host1:7400/host1:7401,
    2=host2:7400/host2:7401,
    3=host3:7400/host3:7401,
    4=host4:7400/host4:7401,
    5=host5:7400/host5:7401

services:
  host1:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_HOST_ID: 1 }
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["host1:/var/lib/telegraft"]

  host2:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_HOST_ID: 2 }
    ports: ["127.0.0.1:7410:7400"]
    volumes: ["host2:/var/lib/telegraft"]

  host3:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_HOST_ID: 3 }
    ports: ["127.0.0.1:7420:7400"]
    volumes: ["host3:/var/lib/telegraft"]

  host4:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_HOST_ID: 4 }
    ports: ["127.0.0.1:7430:7400"]
    volumes: ["host4:/var/lib/telegraft"]

  host5:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_HOST_ID: 5 }
    ports: ["127.0.0.1:7440:7400"]
    volumes: ["host5:/var/lib/telegraft"]

  # Runs at every `up`, but creates a cluster only if all hosts answer that they belong to none.
  init:
    <<: *program
    command: cluster init --once --host host1:7400 --host host2:7400 --host host3:7400 --host host4:7400 --host host5:7400
    depends_on: [host1, host2, host3, host4, host5]

volumes:
  host1:
  host2:
  host3:
  host4:
  host5:
