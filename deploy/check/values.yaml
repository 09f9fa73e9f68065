# Values other than the defaults, so that deploy/check/chart renders the optional parts of the templates.
replicas: 5
image: { pullPolicy: Always, pullSecrets: [{ name: registry }] }
tls: { hostsSecret: hosts, clientSecret: client }
access: { adminTokenSecret: admin }
settings:
  raft.heartbeat: 100ms
  raft.pre_vote: true
  snapshots.entries: 1000000
  shutdown.delay: 45s
  web.trusted_proxies: [10.42.0.0/16, 10.43.0.0/16]
waitForMachines: false
terminationGracePeriodSeconds: 120
env: [{ name: AWS_SECRET_ACCESS_KEY, valueFrom: { secretKeyRef: { name: backups, key: secret } } }]
volumes: [{ name: cas, configMap: { name: cas } }]
volumeMounts: [{ name: cas, mountPath: /run/cas }]
listenAddress: 0.0.0.0
storage: { size: 100Gi, className: fast }
ingress:
  enabled: true
  domains: [shop.example.org, "*.example.net"]
  tlsSecret: public
  className: nginx
  controllerNamespace: edge
  annotations: { nginx.ingress.kubernetes.io/proxy-body-size: 8m }
  serviceAnnotations: { example.org/scheme: https }
networkPolicy: { clients: [], monitoring: [{ namespaceSelector: { matchLabels: { team: monitoring } } }] }
antiAffinity: preferred
resources: { limits: { memory: 8Gi } }
clusterDomain: example.org
serviceAccountName: backups
podAnnotations: { prometheus.io/scrape: "true" }
nodeSelector: { disk: nvme }
tolerations: [{ key: storage, operator: Exists }]
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector: { matchLabels: { app.kubernetes.io/component: host } }
