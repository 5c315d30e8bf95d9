{{- /* The pod of a node. */}}
{{- define "primacy.pod" -}}
{{- $services := list "consensus" "discovery" "analysis" "recovery" "gateway" }}
{{- $secret := required "set secretName to the Secret with certificates and passwords" .Values.secretName }}
{{- $files := include "primacy.secretFiles" . | fromJson -}}
metadata:
  labels: {{- include "primacy.labels" . | nindent 4 }}
  annotations:
    {{- /* Without memberIds: while one member is replaced, the restart of another could cost the quorum. */}}
    checksum/config: {{ include "primacy.config" . | sha256sum }}
    kubectl.kubernetes.io/default-container: gateway
spec:
  {{- include "primacy.podSpec" . | nindent 2 }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "primacy.labels" . | nindent 14 }}
  {{- if .Values.zoneLabel }}
  topologySpreadConstraints:
    - topologyKey: {{ .Values.zoneLabel }}
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
      labelSelector:
        matchLabels: {{- include "primacy.labels" . | nindent 10 }}
  {{- end }}
  containers:
    {{- range $service := $services }}
    - name: {{ $service }}
      image: {{ required "set image to the image of primacy in your registry" $.Values.image | quote }}
      command: [python, -m, services.{{ $service }}]
      env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PRIMACY_CONFIG, value: /etc/primacy/$(POD).toml}
        - {name: PRIMACY_ALL_NODE, value: $(POD)}
        - {name: PRIMACY_ALL_ADDRESS, value: $(POD).{{ include "primacy.domain" $ }}}
        - {name: PRIMACY_ALL_TLS_CERT_FILE, value: /etc/primacy-node/node.pem}
        - {name: PRIMACY_ALL_TLS_KEY_FILE, value: /etc/primacy-node/node.key}
        - {name: PRIMACY_ALL_TLS_CA_FILE, value: /etc/primacy/ca.pem}
      {{- if and (eq $service "discovery") $.Values.seeds }}
        - {name: PRIMACY_DISCOVERY_SEEDS, value: {{ join "," $.Values.seeds | quote }}}
      {{- end }}
      {{- if eq $service "gateway" }}
      # There is no liveness probe: a restart does not bring back a quorum.
      readinessProbe:
        httpGet: {scheme: HTTPS, port: 14056, path: /health}
        periodSeconds: 5
        timeoutSeconds: 3
      {{- end }}
      resources: {{ toJson $.Values.resources }}
      securityContext: {{- include "primacy.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - {name: {{ $service }}, mountPath: /etc/primacy, readOnly: true}
        # All pods have the same volumes, so only a subpath can leave out the keys of the other nodes.
        - {name: nodes, subPathExpr: $(POD).pem, mountPath: /etc/primacy-node/node.pem, readOnly: true}
        - {name: nodes, subPathExpr: $(POD).key, mountPath: /etc/primacy-node/node.key, readOnly: true}
        - {name: data, mountPath: /var/lib/primacy}
        - {name: tmp, mountPath: /tmp}
    {{- end }}
  volumes:
    {{- range $service := $services }}
    - name: {{ $service }}
      projected:
        defaultMode: 0440
        sources:
          - configMap: {name: {{ $.Release.Name }}}
          - secret: {name: {{ $secret }}, items: [{key: ca.pem, path: ca.pem}]}
          {{- with get $files $service }}
          # If a key is missing, the service names the setting. Otherwise the whole pod would not start.
          - secret:
              name: {{ $secret }}
              optional: true
              items:
                {{- range . }}
                - {key: {{ quote . }}, path: {{ quote . }}}
                {{- end }}
          {{- end }}
    {{- end }}
    - name: nodes
      secret:
        secretName: {{ $secret }}
        defaultMode: 0440
        items:
          {{- range $ordinal := until (int .Values.nodes) }}
          {{- range $suffix := list "pem" "key" }}
          {{- $key := printf "%s-%d.%s" $.Release.Name $ordinal $suffix }}
          - {key: {{ $key }}, path: {{ $key }}}
          {{- end }}
          {{- end }}
    - name: tmp
      emptyDir: {}
{{- end }}

{{- /*
The keys of the Secret that each service reads, as JSON: the files that `config` names in a setting NAME_file, or by
a path in /etc/primacy. Discovery connects to any address that a server reports, so it gets no password but the reader's.
*/}}
{{- define "primacy.secretFiles" -}}
{{- $config := regexReplaceAll `(?m)^\s*#.*$` .Values.config "" }}
{{- $hasReader := and (regexMatch `reader_user\s*=\s*["'][^"']` $config) (regexMatch `reader_password_file\s*=` $config) }}
{{- $ofDiscovery := list "tls_ca_file" "tls_cert_file" "tls_key_file" "server_key_file" }}
{{- $ofDiscovery = concat $ofDiscovery (list "reader_password_file") (ternary (list) (list "password_file") $hasReader) }}
{{- $discovery := list }}
{{- $gateway := list }}
{{- $recovery := .Values.recoveryFiles | default list }}
{{- $setting := `(\w+_file)\s*=\s*["'](?:/etc/primacy/|\./)?([-.\w]+)["']` }}
{{- range regexFindAll $setting $config -1 }}
  {{- $name := regexReplaceAll $setting . "${1}" }}
  {{- $key := regexReplaceAll $setting . "${2}" }}
  {{- if eq $name "console_cert_file" }}
    {{- $gateway = append $gateway $key }}
  {{- else }}
    {{- $recovery = append $recovery $key }}
  {{- end }}
  {{- if has $name $ofDiscovery }}
    {{- $discovery = append $discovery $key }}
  {{- end }}
{{- end }}
{{- range regexFindAll `/etc/primacy/[-.\w]+` (regexReplaceAll $setting $config "") -1 }}
  {{- $recovery = append $recovery (base .) }}
{{- end }}
{{- $files := dict }}
{{- range $service, $keys := dict "discovery" $discovery "recovery" $recovery "gateway" $gateway }}
  {{- $_ := set $files $service (without $keys "ca.pem" | uniq | sortAlpha) }}
{{- end }}
{{- toJson $files }}
{{- end }}
