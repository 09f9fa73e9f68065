{{- $name := include "telegraft.name" . }}
{{- include "telegraft.checkExposure" . }}
{{- /* With managed certificates, the HTTP port also accepts plaintext. */}}
{{- $scheme := ternary "HTTP" "HTTPS" (empty (include "telegraft.hasOwnCertificates" .)) }}
{{- $listen := ternary "0.0.0.0" "[::]" (eq (toString .Values.listenAddress) "0.0.0.0") }}
{{- /* As a default in values.yaml, the limit could be below a user's own request or budget. */}}
{{- $resources := deepCopy (.Values.resources | default dict) }}
{{- $settings := deepCopy (.Values.settings | default dict) }}
{{- $hasOwn := or ($resources.limits).memory $settings.memory_max (regexMatch "TELEGRAFT_(MACHINE_COMPILE_)?MEMORY_MAX" (toJson .Values.env)) }}
{{- /* Hosts that have run without a limit may need more. */}}
{{- $mayLimit := .Release.IsInstall }}
{{- range dig "spec" "template" "spec" "containers" (list) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- if eq .name "host" }}
{{- $mayLimit = not (empty ((.resources).limits).memory) }}
{{- end }}
{{- end }}
{{- if and $mayLimit (eq (toString ($resources.requests).memory) "1Gi") (not $hasOwn) }}
{{- $_ := set $resources "limits" (merge (dict "memory" "4Gi") ($resources.limits | default dict)) }}
{{- /* If the compiler exceeded the limit, Kubernetes would end the host too. */}}
{{- $_ := merge $settings (dict "machine.compile_memory_max" "3GiB") }}
{{- end }}
{{- /* Kubernetes sends SIGTERM while it only begins to remove the pod from the service. */}}
{{- if not (or (hasKey $settings "shutdown.delay") (contains "TELEGRAFT_SHUTDOWN_DELAY" (toJson .Values.env))) }}
{{- $_ := set $settings "shutdown.delay" "10s" }}
{{- end }}
{{- if include "telegraft.recoverySecret" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $names := list $name $service (print $service ".svc") (print $service ".svc." .Values.clusterDomain) }}
{{- $furtherNames := get $settings "tls.names" | join "," | splitList "," | compact }}
{{- $_ := set $settings "tls.names" (concat $names $furtherNames) }}
{{- end }}
{{- $readiness := "/readyz?sync&timeout=3s" }}
{{- if eq (toString .Values.waitForMachines) "false" }}
{{- $readiness = print $readiness "&machine=main" }}
{{- end }}
{{- $domain := include "telegraft.domain" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "telegraft.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-hosts
  # No host is ready without a majority, so they must not wait for each other. Updates still take one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "telegraft.hosts" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "telegraft.hosts" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "telegraft.pod" . | nindent 6 }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 60 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "telegraft.hosts" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "telegraft.hosts" . | nindent 20 }}
          {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: host
          {{- include "telegraft.container" . | nindent 10 }}
          # A host never creates a cluster by itself. With an empty volume it can only ask to join one.
          args: [serve]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: TELEGRAFT_CLUSTER
              value: {{ $name | quote }}
            - name: TELEGRAFT_CLIENT_LISTEN
              value: "{{ $listen }}:7400"
            - name: TELEGRAFT_PEER_LISTEN
              value: "{{ $listen }}:7401"
            - name: TELEGRAFT_HTTP_LISTEN
              value: "{{ $listen }}:7402"
            - name: TELEGRAFT_CLIENT_ADDRESS
              value: $(POD_NAME).{{ $domain }}:7400
            - name: TELEGRAFT_PEER_ADDRESS
              value: $(POD_NAME).{{ $domain }}:7401
            # The first three pods, so that more replicas restart no pod.
            {{- $join := list }}
            {{- range until (int (min 3 .Values.replicas)) }}
            {{- $join = append $join (printf "%s-%d.%s:7401" $name . $domain) }}
            {{- end }}
            - name: TELEGRAFT_JOIN
              value: {{ join "," $join }}
            {{- include "telegraft.secretSettings" . | indent 12 }}
            {{- include "telegraft.credentials" . | indent 12 }}
            {{- range $key, $value := $settings }}
            - name: TELEGRAFT_{{ $key | replace "." "_" | upper }}
              {{- if kindIs "slice" $value }}
              value: {{ join "," $value | quote }}
              {{- else }}
              {{- /* Helm reads numbers as fractions, and would print a large one with an exponent. */}}
              value: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}
              {{- end }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: client, containerPort: 7400 }
            - { name: peer, containerPort: 7401 }
            - { name: http, containerPort: 7402 }
          # After a crash, the host reads its log first.
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 450
          # Never depends on other hosts: a restart would not bring a majority back.
          livenessProbe:
            httpGet: { path: /livez, port: http, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Ready: the host has applied what was committed when it was asked. After a start, it also waits until no machine
          # needs the next host in its place, which holds up updates and evictions. `/readyz?may_stop` is no readiness probe:
          # with one host down, it fails on all pods.
          readinessProbe:
            httpGet: { path: {{ quote $readiness }}, port: http, scheme: {{ $scheme }} }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources: {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/telegraft }
            - { name: tmp, mountPath: /tmp }
            {{- include "telegraft.secretMounts" . | indent 12 }}
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- include "telegraft.secretVolumes" (dict "root" . "isHost" true) | indent 8 }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
