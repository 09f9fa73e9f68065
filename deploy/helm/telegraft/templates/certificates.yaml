{{- /* Begins a certificate whose secret has its name. Takes the chart's context as `root`. */}}
{{- define "telegraft.certificate" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .name }}
  labels: {{- include "telegraft.labels" .root | nindent 4 }}
spec:
  secretName: {{ .name }}
  commonName: {{ .commonName | default .name }}
  issuerRef: {{- toYaml .issuer | nindent 4 }}
  {{- /* A CA keeps its key when it is renewed, so that its certificates stay valid. */}}
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: {{ empty .isCa | ternary "Always" "Never" }} }
{{- end }}

{{- define "telegraft.issuer" }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ .name }}
  labels: {{- include "telegraft.labels" .root | nindent 4 }}
{{- end }}

{{- if (.Values.tls.certManager).enabled }}
{{- $name := include "telegraft.name" . }}
{{- $values := .Values.tls.certManager }}
{{- if and $values.peerIssuer (deepEqual $values.peerIssuer $values.clientIssuer) }}
{{- fail "tls.certManager.peerIssuer must differ from clientIssuer: any client could join as a host" }}
{{- end }}
{{- $issuers := dict "client" $values.clientIssuer "peer" $values.peerIssuer }}
{{- $selfSigned := dict "name" (printf "%s-self-signed" $name) }}
{{- if not (and $issuers.client $issuers.peer) }}
{{- include "telegraft.issuer" (dict "root" $ "name" $selfSigned.name) }}
spec:
  selfSigned: {}
{{- end }}

{{- range $port := list "client" "peer" }}
{{- if not (get $issuers $port) }}
{{- $ca := printf "%s-%s-ca" $name $port }}
{{- $_ := set $issuers $port (dict "name" $ca) }}
{{- include "telegraft.certificate" (dict "root" $ "name" $ca "issuer" $selfSigned "isCa" true) }}
  isCA: true
  duration: 87600h
{{- include "telegraft.issuer" (dict "root" $ "name" $ca) }}
spec:
  ca: { secretName: {{ $ca }} }
{{- end }}
{{- end }}

{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name $number }}
{{- include "telegraft.certificate" (dict "root" $ "name" (printf "%s-server" $pod) "issuer" $issuers.client) }}
  usages: [digital signature, server auth]
  dnsNames:
    - {{ $pod }}.{{ include "telegraft.domain" $ }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}
    {{- range $values.dnsNames }}
    - {{ quote . }}
    {{- end }}
  # For commands in the pod.
  ipAddresses: [127.0.0.1]
{{- /* The cluster knows a member by this common name, which docs/operating/containers.md also gives to certificates without cert-manager. */}}
{{- include "telegraft.certificate" (dict "root" $ "name" (printf "%s-peer" $pod) "commonName" $pod "issuer" $issuers.peer) }}
  usages: [digital signature, server auth, client auth]
{{- end }}

{{- if include "telegraft.issuesClient" . }}
{{- include "telegraft.certificate" (dict "root" $ "name" (printf "%s-operator" $name) "issuer" $issuers.client) }}
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
