{{- if (.Values.ingress).enabled }}
{{- $name := include "telegraft.name" . }}
{{- $settings := .Values.settings | default dict }}
{{- $hasToken := or .Values.access.adminTokenSecret (include "telegraft.recoverySecret" .) }}
{{- $required := ternary (get $settings "access.required") (not (empty $hasToken)) (hasKey $settings "access.required") }}
{{- if ne (toString $required) "true" }}
{{- fail "an Ingress would give everyone full access to the cluster: leave access.required on, and without managed certificates set access.adminTokenSecret" }}
{{- end }}
{{- if not .Values.ingress.domains }}
{{- fail "set ingress.domains to the `domains` of your projects" }}
{{- end }}
{{- /* As in docs/operating/proxies.md. Other controllers ignore these. Traefik reads its own from the service. */}}
{{- $annotations := dict
  "nginx.ingress.kubernetes.io/backend-protocol" (ternary "HTTP" "HTTPS" (empty (include "telegraft.hasTls" .)))
  "nginx.ingress.kubernetes.io/proxy-body-size" "0"
  "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-read-timeout" "86400" -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
  annotations: {{- mergeOverwrite $annotations (.Values.ingress.annotations | default dict) | toYaml | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: {{- toYaml .Values.ingress.domains | nindent 8 }}
      {{- with .Values.ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    {{- range .Values.ingress.domains }}
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ $name }}, port: { name: client } }
    {{- end }}
{{- end }}
