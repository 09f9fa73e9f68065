{{/* Short enough for the suffixes that Kubernetes adds to the name of a StatefulSet. */}}
{{- define "telegraft.name" -}}
{{- ternary .Release.Name (printf "%s-telegraft" .Release.Name) (contains "telegraft" .Release.Name) | trunc 50 | trimSuffix "-" -}}
{{- end -}}

{{/* What follows a pod's name in its address. */}}
{{- define "telegraft.domain" -}}
{{ include "telegraft.name" . }}-hosts.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The arguments of the command that creates the cluster, separated by spaces. */}}
{{- define "telegraft.init" -}}
cluster init --once
{{- range until (int .Values.replicas) }} --host={{ include "telegraft.name" $ }}-{{ . }}.{{ include "telegraft.domain" $ }}:7400{{ end }}
{{- end -}}

{{- define "telegraft.release" -}}
app.kubernetes.io/name: telegraft
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "telegraft.hosts" -}}
{{ include "telegraft.release" . }}
app.kubernetes.io/component: host
{{- end -}}

{{- define "telegraft.labels" -}}
{{ include "telegraft.release" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}
