{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "telegraft.name" . }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "telegraft.hosts" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 7401 }]
      from:
        - podSelector:
            matchLabels: {{- include "telegraft.hosts" . | nindent 14 }}
    - ports: [{ port: 7400 }]
      from:
        - podSelector:
            matchLabels: {{- include "telegraft.release" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if (.Values.ingress).enabled }}
        {{- with .Values.ingress.controllerNamespace }}
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: {{ quote . }} }
        {{- else }}
        {{- fail "set ingress.controllerNamespace, or the network policy would keep the Ingress controller out" }}
        {{- end }}
        {{- end }}
    {{- /* A rule without sources would admit everyone. */}}
    {{- with .Values.networkPolicy.monitoring }}
    - ports: [{ port: 7402 }]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
