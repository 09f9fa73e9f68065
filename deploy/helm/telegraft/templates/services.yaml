# Gives each host a name of its own, also while it is not ready: hosts become ready by reaching each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "telegraft.name" . }}-hosts
  labels: {{- include "telegraft.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "telegraft.hosts" . | nindent 4 }}
  ports:
    - { name: client, port: 7400, targetPort: client }
    - { name: peer, port: 7401, targetPort: peer }
    - { name: http, port: 7402, targetPort: http }
---
# For clients: the hosts that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "telegraft.name" . }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
  {{- $annotations := dict }}
  {{- if and (.Values.ingress).enabled (include "telegraft.hasTls" .) }}
  {{- $_ := set $annotations "traefik.ingress.kubernetes.io/service.serversscheme" "https" }}
  {{- end }}
  {{- with mergeOverwrite $annotations ((.Values.ingress).serviceAnnotations | default dict) }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{- include "telegraft.hosts" . | nindent 4 }}
  ports:
    - { name: client, port: 7400, targetPort: client }
