# One at a time, also with five hosts: a machine with three replicas survives the loss of only one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "telegraft.name" . }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "telegraft.hosts" . | nindent 6 }}
