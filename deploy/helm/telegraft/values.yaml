# The number of hosts. Three survive the loss of one, five the loss of two. Before you lower it, remove the hosts of the
# last pods with `telegraft cluster remove`.
replicas: 3

image:
  # Required, because no image is published: push the result of `make image` to a registry of your own.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

init:
  # Whether `helm install` starts a job that creates the cluster if all hosts answer that they belong to none. Turn it off
  # to begin with a backup (`telegraft cluster init --from`).
  enabled: true

# A new installation has TLS and access control, with certificates that its hosts manage. An upgrade keeps what an
# installation has (docs/operating/containers.md).
tls:
  # The secret whose key recovery.toml has the recovery file. Empty: `helm install` generates NAME-generated-recovery.
  # `helm template` and Argo CD cannot, so they need a secret that you name.
  recoverySecret: ""
  # Turn it off for a new installation without TLS, in which whoever reaches a port has full access. That also needs
  # `insecure: true` under `settings`.
  generateRecoverySecret: true
  # Instead of managed certificates: the secret with client-ca.pem and peer-ca.pem, and for each pod POD.server.pem,
  # POD.server.key, POD.peer.pem and POD.peer.key. It turns on TLS on all ports.
  hostsSecret: ""
  # Only with the setting tls.require_client_cert: the secret with client.pem and client.key, for the job and for commands
  # in the hosts' pods.
  clientSecret: ""
  # Instead of hostsSecret: cert-manager issues and renews the certificates. It must be installed.
  certManager:
    enabled: false
    # The issuers for the client port and for the peer port, in the form of a certificate's `issuerRef`. For one that is
    # empty, the chart creates a CA. The CA of the peers must sign nothing else.
    clientIssuer: {}
    peerIssuer: {}
    # The secret with the CAs to trust, as client-ca.pem and peer-ca.pem. Empty: the ca.crt that the issuers provide.
    caSecret: ""
    # Further names at which clients reach the hosts.
    dnsNames: []

access:
  # For a cluster without managed certificates: the secret whose key `token` has the admin token. With it, calls need
  # credentials.
  adminTokenSecret: ""

# Settings of all hosts, by their keys in `telegraft config`, for example `raft.heartbeat: 100ms` or
# `web.trusted_proxies: [10.42.0.0/16]`. The chart sets shutdown.delay to 10s, unless you set it, and adds the
# service's names to tls.names. A value here overrides that of `telegraft cluster config`.
settings: {}

# Whether a pod that has started is ready only when all its machines can do without the next host. That holds up updates and
# evictions. Turn it off to update a cluster although a replica is broken.
waitForMachines: true

# The time after which Kubernetes kills a host that is stopping: at least shutdown.delay + shutdown.grace + 20.
terminationGracePeriodSeconds: 60

# Further environment variables of the hosts, in the form of a container's `env`; for example credentials of S3.
env: []

# Further volumes of the hosts' pods, and where they are mounted, in the form of a pod's `volumes` and `volumeMounts`.
# For example, without managed certificates, the key that encrypts the secrets of modules (docs/operating/destinations.md):
#   openssl rand -hex 32 | kubectl create secret generic telegraft-key --from-file=key=/dev/stdin
#   volumes: [{ name: key, secret: { secretName: telegraft-key, defaultMode: 0440 } }]
#   volumeMounts: [{ name: key, mountPath: /run/telegraft/key, readOnly: true }]
#   settings: { secrets.key_file: /run/telegraft/key/key }
volumes: []
volumeMounts: []

# The IP address on which hosts listen. `::` stands for all addresses of IPv6 and IPv4, `0.0.0.0` for those of IPv4.
listenAddress: "::"

# Each host's volume. Neither `helm uninstall` nor fewer replicas delete it.
storage:
  size: 10Gi
  # Empty: the default class.
  className: ""

# Publishes the client port: pages, routes and calls. It needs access control. Add the controller's addresses to
# the setting web.trusted_proxies, or routes take all callers for one.
ingress:
  enabled: false
  # The `domains` of your projects.
  domains: []
  # The secret with their certificate. Empty: the controller's own.
  tlsSecret: ""
  # Empty: the default class.
  className: ""
  # The network policy admits this namespace. For a controller in the nodes' network, or a cloud's load balancer, also add
  # an ipBlock to networkPolicy.clients.
  controllerNamespace: ""
  # The chart sets those for ingress-nginx, which checks the hosts' certificates only with its proxy-ssl annotations, and for
  # Traefik, which needs a ServersTransport to trust them (docs/operating/containers.md). Tell another controller to pass
  # WebSockets, and to use HTTPS if the hosts have TLS. Some read that from the service.
  annotations: {}
  serviceAnnotations: {}

networkPolicy:
  # Only the hosts may connect to the peer port. It has no effect if the network plugin does not enforce policies.
  enabled: true
  # Who else may connect to the client port, and to the port for metrics, in the form of a policy's `from`. The default is
  # the pods of the release's namespace.
  clients:
    - podSelector: {}
  monitoring:
    - podSelector: {}

# required: no two hosts run on one node. preferred: they may, and the loss of that node may then stop the cluster.
antiAffinity: required

# A host takes limits.memory as its budget, and without it the whole node's memory. By default the limit is 4Gi, and the
# setting machine.compile_memory_max is 3GiB. If you change the request, the limit or the setting memory_max, set both yourself.
# `helm upgrade` adds neither to hosts that have no limit.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

clusterDomain: cluster.local
# An existing service account, for example one that may write backups to S3.
serviceAccountName: ""
podAnnotations: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
