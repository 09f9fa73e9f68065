{{/* The variables with which the command line finds its credentials. */}}
{{- define "telegraft.credentials" -}}
{{- if .Values.tls.hostsSecret }}
- { name: TELEGRAFT_CA, value: /run/telegraft/hosts/client-ca.pem }
{{- end }}
{{- if .Values.tls.clientSecret }}
- { name: TELEGRAFT_CERT, value: /run/telegraft/client/client.pem }
- { name: TELEGRAFT_KEY, value: /run/telegraft/client/client.key }
{{- end }}
{{- if .Values.access.adminTokenSecret }}
- { name: TELEGRAFT_TOKEN_FILE, value: /run/telegraft/admin/token }
{{- end }}
{{- end -}}

{{/* The settings of a host that come with the secrets. */}}
{{- define "telegraft.secretSettings" -}}
{{- if .Values.tls.hostsSecret }}
{{- range $port, $file := dict "CLIENT" "server" "HTTP" "server" "PEER" "peer" }}
- { name: TELEGRAFT_TLS_{{ $port }}_CERT, value: "/run/telegraft/hosts/$(POD_NAME).{{ $file }}.pem" }
- { name: TELEGRAFT_TLS_{{ $port }}_KEY, value: "/run/telegraft/hosts/$(POD_NAME).{{ $file }}.key" }
{{- end }}
- { name: TELEGRAFT_TLS_CLIENT_CA, value: /run/telegraft/hosts/client-ca.pem }
- { name: TELEGRAFT_TLS_PEER_CA, value: /run/telegraft/hosts/peer-ca.pem }
{{- else if .Values.tls.clientSecret }}
{{- fail "tls.clientSecret needs tls.hostsSecret" }}
{{- end }}
{{- if .Values.access.adminTokenSecret }}
- { name: TELEGRAFT_ACCESS_REQUIRED, value: "true" }
- { name: TELEGRAFT_ACCESS_ADMIN_TOKEN_FILE, value: /run/telegraft/admin/token }
{{- end }}
{{- end -}}

{{/* The secrets by the names of their volumes, as JSON. */}}
{{- define "telegraft.secrets" -}}
{{- dict "hosts" .Values.tls.hostsSecret "client" .Values.tls.clientSecret "admin" .Values.access.adminTokenSecret | toJson -}}
{{- end -}}

{{/* Whole volumes, because Kubernetes does not update a file that is mounted by its subPath. */}}
{{- define "telegraft.secretMounts" -}}
{{- range $volume, $secret := include "telegraft.secrets" . | fromJson }}
{{- if $secret }}
- { name: {{ $volume }}, mountPath: /run/telegraft/{{ $volume }}, readOnly: true }
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes the chart's context as `root`. Unless `isHost` is set, the pod gets none of the hosts' keys. */}}
{{- define "telegraft.secretVolumes" -}}
{{- range $volume, $secret := include "telegraft.secrets" .root | fromJson }}
{{- if $secret }}
- name: {{ $volume }}
  secret:
    secretName: {{ $secret | quote }}
    defaultMode: 0440
    {{- if and (eq $volume "hosts") (not $.isHost) }}
    items: [{ key: client-ca.pem, path: client-ca.pem }]
    {{- end }}
{{- end }}
{{- end }}
{{- end -}}
