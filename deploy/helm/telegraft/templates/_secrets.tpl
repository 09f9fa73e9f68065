{{/*
Whether the hosts have certificates from a secret or from cert-manager: empty if not. The values of cert-manager may be
missing, because `helm upgrade --reuse-values` does not add the defaults of a newer chart.
*/}}
{{- define "telegraft.hasOwnCertificates" -}}
{{- if and .Values.tls.hostsSecret (.Values.tls.certManager).enabled }}
{{- fail "set only one of tls.hostsSecret and tls.certManager.enabled" }}
{{- else if or .Values.tls.hostsSecret (.Values.tls.certManager).enabled }}true{{ end }}
{{- end -}}

{{/* Whether the client port has TLS: empty if not. */}}
{{- define "telegraft.hasTls" -}}
{{- if or (include "telegraft.hasOwnCertificates" .) (include "telegraft.recoverySecret" .) }}true{{ end }}
{{- end -}}

{{/* Whether cert-manager issues the certificate of the command line: empty if not. */}}
{{- define "telegraft.issuesClient" -}}
{{- $required := eq (toString (get (.Values.settings | default dict) "tls.require_client_cert")) "true" }}
{{- if and (.Values.tls.certManager).enabled $required (not .Values.tls.clientSecret) }}true{{ end }}
{{- end -}}

{{/* The variables with which the command line finds its credentials. */}}
{{- define "telegraft.credentials" -}}
{{- if include "telegraft.hasGeneratedSecret" . }}
- { name: TELEGRAFT_PROFILE, value: /run/telegraft/managed-recovery/profile.toml }
{{- else if include "telegraft.recoverySecret" . }}
- { name: TELEGRAFT_PROFILE, value: /run/telegraft/managed-recovery/recovery.toml }
{{- else }}
{{- include "telegraft.ownCredentials" . }}
{{- end }}
{{- end -}}

{{/* The same without a recovery file. The command line refuses these variables beside a profile. */}}
{{- define "telegraft.ownCredentials" -}}
{{- if include "telegraft.hasOwnCertificates" . }}
- { name: TELEGRAFT_CA, value: /run/telegraft/hosts/client-ca.pem }
{{- end }}
{{- if or .Values.tls.clientSecret (include "telegraft.issuesClient" .) }}
- { name: TELEGRAFT_CERT, value: /run/telegraft/client/client.pem }
- { name: TELEGRAFT_KEY, value: /run/telegraft/client/client.key }
{{- end }}
{{- if .Values.access.adminTokenSecret }}
- { name: TELEGRAFT_TOKEN_FILE, value: /run/telegraft/admin/token }
{{- if not (or (include "telegraft.hasOwnCertificates" .) (include "telegraft.namesOwnFiles" .)) }}
- { name: TELEGRAFT_ALLOW_PLAINTEXT_TOKEN, value: "true" }
{{- end }}
{{- end }}
{{- end -}}

{{/* The settings of a host that come with the secrets. */}}
{{- define "telegraft.secretSettings" -}}
{{- if include "telegraft.recoverySecret" . }}
- { name: TELEGRAFT_RECOVERY_FILE, value: /run/telegraft/managed-recovery/recovery.toml }
{{- end }}
{{- if include "telegraft.hasOwnCertificates" . }}
{{- range $port, $file := dict "CLIENT" "server" "HTTP" "server" "PEER" "peer" }}
- { name: TELEGRAFT_TLS_{{ $port }}_CERT, value: "/run/telegraft/hosts/$(POD_NAME).{{ $file }}.pem" }
- { name: TELEGRAFT_TLS_{{ $port }}_KEY, value: "/run/telegraft/hosts/$(POD_NAME).{{ $file }}.key" }
{{- end }}
- { name: TELEGRAFT_TLS_CLIENT_CA, value: /run/telegraft/hosts/client-ca.pem }
- { name: TELEGRAFT_TLS_PEER_CA, value: /run/telegraft/hosts/peer-ca.pem }
{{- else if .Values.tls.clientSecret }}
{{- fail "tls.clientSecret needs tls.hostsSecret or tls.certManager.enabled" }}
{{- end }}
{{- if .Values.access.adminTokenSecret }}
- { name: TELEGRAFT_ACCESS_REQUIRED, value: "true" }
- { name: TELEGRAFT_ACCESS_ADMIN_TOKEN_FILE, value: /run/telegraft/admin/token }
{{- end }}
{{- end -}}

{{/* Whole volumes, because Kubernetes does not update a file that is mounted by its subPath. */}}
{{- define "telegraft.secretMounts" -}}
{{- range include "telegraft.secretVolumes" (dict "root" .) | fromYamlArray }}
- { name: {{ .name }}, mountPath: /run/telegraft/{{ .name }}, readOnly: true }
{{- end }}
{{- end -}}

{{/* Takes the chart's context as `root`. Unless `isHost` is set, the pod gets no key of a host's certificate. */}}
{{- define "telegraft.secretVolumes" -}}
{{- $values := .root.Values }}
{{- $secrets := dict "hosts" $values.tls.hostsSecret "client" $values.tls.clientSecret "admin" $values.access.adminTokenSecret }}
{{- $_ := set $secrets "managed-recovery" (include "telegraft.recoverySecret" .root) }}
{{- range $volume, $secret := $secrets }}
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
{{- if ($values.tls.certManager).enabled }}
{{- include "telegraft.issuedVolumes" . }}
{{- end }}
{{- end -}}

{{/* Gives the files of cert-manager's secrets, one for each certificate, the names that those of the other secrets have. */}}
{{- define "telegraft.issuedVolumes" -}}
{{- $name := include "telegraft.name" .root }}
- name: hosts
  projected:
    defaultMode: 0440
    sources:
      {{- range $ca, $kind := dict "client" "server" "peer" "peer" }}
      {{- if or $.isHost (eq $ca "client") }}
      {{- $secret := $.root.Values.tls.certManager.caSecret }}
      - secret:
          name: {{ $secret | default (printf "%s-0-%s" $name $kind) | quote }}
          items: [{ key: {{ empty $secret | ternary "ca.crt" (printf "%s-ca.pem" $ca) }}, path: {{ $ca }}-ca.pem }]
      {{- end }}
      {{- end }}
      {{- range $number := until (empty .isHost | ternary 0 (int .root.Values.replicas)) }}
      {{- range $kind := list "server" "peer" }}
      {{- $pod := printf "%s-%d" $name $number }}
      - secret:
          name: {{ $pod }}-{{ $kind }}
          items: [{ key: tls.crt, path: {{ $pod }}.{{ $kind }}.pem }, { key: tls.key, path: {{ $pod }}.{{ $kind }}.key }]
      {{- end }}
      {{- end }}
{{- if include "telegraft.issuesClient" .root }}
- name: client
  secret:
    secretName: {{ $name }}-operator
    defaultMode: 0440
    items: [{ key: tls.crt, path: client.pem }, { key: tls.key, path: client.key }]
{{- end }}
{{- end -}}
