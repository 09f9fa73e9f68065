{{/* Fails if the hosts would refuse to start, because they lack TLS or access control and the values do not accept that. */}}
{{- define "telegraft.checkExposure" -}}
{{- $settings := .Values.settings | default dict }}
{{- $variables := toJson .Values.env }}
{{- $isInsecure := or (eq (toString $settings.insecure) "true") (contains "TELEGRAFT_INSECURE" $variables) }}
{{- if not (or $isInsecure (include "telegraft.recoverySecret" .)) }}
  {{- $choice := "If you trust all who can reach the pods, set settings.insecure=true (docs/operating/containers.md)" }}
  {{- if not (or (include "telegraft.hasOwnCertificates" .) (include "telegraft.namesOwnFiles" .)) }}
    {{- fail (print "the hosts would have no TLS, so whoever reaches them would have full access. For a new installation, name a secret in tls.recoverySecret, or let `helm install` generate one. " $choice) }}
  {{- end }}
  {{- $isClosed := or .Values.access.adminTokenSecret (regexMatch "TELEGRAFT_(ACCESS_REQUIRED|TLS_REQUIRE_CLIENT_CERT)" $variables) }}
  {{- range list "access.required" "tls.require_client_cert" }}
    {{- $isClosed = or $isClosed (eq (toString (get $settings .)) "true") }}
  {{- end }}
  {{- if not $isClosed }}
    {{- fail (print "the hosts would have no access control, so whoever reaches them would have full access. Set access.adminTokenSecret, or the setting access.required. " $choice) }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* Whether the settings or the variables name files with certificates: empty if not. */}}
{{- define "telegraft.namesOwnFiles" -}}
{{- if regexMatch "(?i)tls[._](folder|(client|peer)[._]cert)" (toJson (list .Values.settings .Values.env)) }}true{{ end }}
{{- end -}}
