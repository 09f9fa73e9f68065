# A cluster of three hosts on one computer, with TLS and access control. After `make image`, in this folder:
#
#   docker compose up -d
#   docker compose cp host1:/var/lib/telegraft-admin/. ~/telegraft-admin
#   telegraft --profile ~/telegraft-admin cluster hosts
#
# The client ports are published on this computer's loopback only.

x-program: &program
  image: ${TELEGRAFT_IMAGE:-localhost/telegraft:latest}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-host: &host
  <<: *program
  # A host with an empty volume gets its credentials by the recovery file. A cluster without TLS has no such file.
  entrypoint:
    - sh
    - -c
    - test -e "$$TELEGRAFT_RECOVERY_FILE" || unset TELEGRAFT_RECOVERY_FILE; exec telegraft "$$@"
    - sh
  command: serve
  depends_on:
    credentials: { condition: service_completed_successfully }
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
  TELEGRAFT_JOIN: host1:7401,host2:7401,host3:7401
  TELEGRAFT_RECOVERY_FILE: /var/lib/telegraft-admin/recovery.toml
  # Hosts that have run without TLS start only if you set this variable to true.
  TELEGRAFT_INSECURE: ${TELEGRAFT_INSECURE:-}
  # For commands in the container.
  TELEGRAFT_PROFILE: /var/lib/telegraft-admin/profile.toml

services:
  # Fills the volume `admin` at every `up`, before the hosts start. Only a new cluster gets a new recovery file, so hosts
  # that have run without TLS continue without it.
  credentials:
    <<: *program
    entrypoint: [bash, -euc]
    command:
      - |
        umask 077
        if ! test -e recovery.toml && ! compgen -G '/hosts/*/identity' >/dev/null; then
          telegraft cluster recovery-file --new recovery.toml
        fi
        # In a host's container this is that host, and on your computer it is host1.
        echo 'hosts = ["127.0.0.1:7400"]' >profile.new
        if test -e recovery.toml; then
          sed -n '/^-----BEGIN/,$$p; /^-----END/q' recovery.toml >ca.pem
          grep '^token = ' recovery.toml >>profile.new
          printf 'ca = """\n%s\n"""\n' "$$(cat ca.pem)" >>profile.new
        else
          echo 'The hosts have a cluster already, and the volume admin has no recovery file. So the profile has no credentials.'
        fi
        mv profile.new profile.toml
    volumes:
      # A new volume gets the owner of the image's folder, which is also the working folder.
      - admin:/var/lib/telegraft
      - host1:/hosts/1:ro
      - host2:/hosts/2:ro
      - host3:/hosts/3:ro

  host1:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_CLIENT_ADDRESS: "host1:7400", TELEGRAFT_PEER_ADDRESS: "host1:7401" }
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["host1:/var/lib/telegraft", "admin:/var/lib/telegraft-admin"]

  host2:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_CLIENT_ADDRESS: "host2:7400", TELEGRAFT_PEER_ADDRESS: "host2:7401" }
    ports: ["127.0.0.1:7410:7400"]
    volumes: ["host2:/var/lib/telegraft", "admin:/var/lib/telegraft-admin"]

  host3:
    <<: *host
    environment: { <<: *settings, TELEGRAFT_CLIENT_ADDRESS: "host3:7400", TELEGRAFT_PEER_ADDRESS: "host3:7401" }
    ports: ["127.0.0.1:7420:7400"]
    volumes: ["host3:/var/lib/telegraft", "admin:/var/lib/telegraft-admin"]

  # Runs at every `up`, but creates a cluster only if all hosts answer that they belong to none.
  init:
    <<: *program
    command: cluster init --once --host host1:7400 --host host2:7400 --host host3:7400
    environment: { TELEGRAFT_PROFILE: /var/lib/telegraft-admin/profile.toml }
    volumes: ["admin:/var/lib/telegraft-admin:ro"]
    depends_on: [host1, host2, host3]

volumes:
  admin:
  host1:
  host2:
  host3:
