{{- if and .Values.init.enabled .Release.IsInstall -}}
# Creates the cluster if every host answers that it belongs to none, so it does no harm on volumes of an earlier release.
# It is not a hook: with --wait, Helm would run that only after the hosts are ready, which they are not without it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "telegraft.name" . }}-init
  labels: {{- include "telegraft.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels:
        {{- include "telegraft.release" . | nindent 8 }}
        app.kubernetes.io/component: init
    spec:
      {{- include "telegraft.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          {{- include "telegraft.container" . | nindent 10 }}
          args: {{- include "telegraft.init" . | splitList " " | toYaml | nindent 12 }}
          resources:
            requests: { cpu: 10m, memory: 32Mi }
          {{- with include "telegraft.credentials" . }}
          env: {{- . | indent 12 }}
          volumeMounts: {{- include "telegraft.secretMounts" $ | indent 12 }}
      volumes: {{- include "telegraft.secretVolumes" (dict "root" $) | indent 8 }}
          {{- end }}
{{- end }}
