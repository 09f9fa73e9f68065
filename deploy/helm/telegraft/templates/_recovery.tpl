{{/* The name of the secret that the chart generates. */}}
{{- define "telegraft.generatedSecret" -}}
{{ include "telegraft.name" . }}-generated-recovery
{{- end -}}

{{/*
The name of the secret with the recovery file: empty unless the cluster has managed certificates. An installation keeps the
secret that it has, and one without a secret never gets one unasked.
*/}}
{{- define "telegraft.recoverySecret" -}}
{{- $secret := .Values.tls.recoverySecret }}
{{- if not $secret }}
  {{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "telegraft.name" .) }}
    {{- range .spec.template.spec.volumes }}
      {{- if eq .name "managed-recovery" }}
        {{- $secret = .secret.secretName }}
      {{- end }}
    {{- end }}
  {{- else }}
    {{- if include "telegraft.beginsWithGeneratedSecret" $ }}
      {{- $secret = include "telegraft.generatedSecret" $ }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and $secret (include "telegraft.hasOwnCertificates" .) }}
  {{- fail (printf "the recovery file in the secret %s gives the hosts managed certificates: remove tls.hostsSecret and tls.certManager.enabled" $secret) }}
{{- end }}
{{- $secret | default "" }}
{{- end -}}

{{/* Whether a StatefulSet that does not exist yet gets the generated secret: empty if not. */}}
{{- define "telegraft.beginsWithGeneratedSecret" -}}
{{- $isTurnedOff := eq (toString .Values.tls.generateRecoverySecret) "false" }}
{{- if not (or $isTurnedOff (include "telegraft.hasOwnCertificates" .)) }}
  {{- /*
  Only `helm template` and the like get no list at all. They can neither tell a new installation from an old one, nor keep a
  random secret.
  */}}
  {{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}
    {{- $hasVolumes := false }}
    {{- range .items }}
      {{- if regexMatch (printf "^data-%s-[0-9]+$" (include "telegraft.name" $)) .metadata.name }}
        {{- $hasVolumes = true }}
      {{- end }}
    {{- end }}
    {{- if or $hasVolumes (not $.Release.IsInstall) }}
      {{- /* The hosts have run before, with the secret only if it exists. */}}
      {{- if lookup "v1" "Secret" $.Release.Namespace (include "telegraft.generatedSecret" $) }}true{{ end }}
    {{- else }}
      {{- if not (include "telegraft.namesOwnFiles" $) }}true{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* Whether the hosts have the generated secret, which also has a profile: empty if not. */}}
{{- define "telegraft.hasGeneratedSecret" -}}
{{- if not .Values.tls.recoverySecret }}
  {{- if eq (include "telegraft.recoverySecret" .) (include "telegraft.generatedSecret" .) }}true{{ end }}
{{- end }}
{{- end -}}
