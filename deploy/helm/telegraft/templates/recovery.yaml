{{- $secret := include "telegraft.generatedSecret" . }}
{{- if and (include "telegraft.hasGeneratedSecret" .) (not (lookup "v1" "Secret" .Release.Namespace $secret)) }}
{{- if not .Release.IsInstall }}
{{- fail (printf "the secret %s is gone, and a new one would not fit the cluster: put its recovery file into a secret, and set tls.recoverySecret" $secret) }}
{{- end }}
{{- $ca := genCA "Telegraft client CA" 3650 }}
{{- $token := print "tgt_" (randAlphaNum 43) -}}
# As a hook, it is no part of the release, so no upgrade, rollback or `helm uninstall` changes or deletes it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
stringData:
  recovery.toml: |
    format = 1
    cluster = "{{ include "telegraft.name" . }}"
    secret_keys = ["{{ randBytes 32 | sha256sum }}"]
    token = "{{ $token }}"
    ca = """{{ $ca.Cert | nindent 4 }}"""
    ca_key = """{{ $ca.Key | nindent 4 }}"""
  # For commands in a host's pod, and through `kubectl port-forward`.
  profile.toml: |
    hosts = ["127.0.0.1:7400"]
    token = "{{ $token }}"
    ca = """{{ $ca.Cert | nindent 4 }}"""
  ca.pem: {{ quote $ca.Cert }}
{{- end }}
