{{- $nodes := int .Values.nodes }}
{{- if not (has $nodes (list 3 5)) }}
  {{- fail "nodes must be 3 or 5" }}
{{- end }}
{{- /* The list of members counts only at the first start; after that, the group manages its membership. */}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
  {{- $installed := len .data }}
  {{- if ne $installed $nodes }}
    {{- fail (printf "the group was installed with %d nodes, and this number cannot be changed" $installed) }}
  {{- end }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "primacy.labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ $nodes }}
  # No pod becomes ready without a quorum, so they start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "primacy.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "primacy.labels" . | nindent 8 }}
      annotations:
        {{- /* Without memberIds: while one member is replaced, the restart of another could cost the quorum. */}}
        checksum/config: {{ include "primacy.config" . | sha256sum }}
        kubectl.kubernetes.io/default-container: gateway
    spec:
      {{- include "primacy.podSpec" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "primacy.labels" . | nindent 18 }}
      {{- if .Values.zoneLabel }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zoneLabel }}
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "primacy.labels" . | nindent 14 }}
      {{- end }}
      containers:
        {{- range $service := list "consensus" "discovery" "analysis" "recovery" "gateway" }}
        - name: {{ $service }}
          image: {{ required "set image to the image of primacy in your registry" $.Values.image | quote }}
          command: [python, -m, services.{{ $service }}]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PRIMACY_CONFIG, value: /etc/primacy/$(POD).toml}
            - {name: PRIMACY_ALL_NODE, value: $(POD)}
            - {name: PRIMACY_ALL_ADDRESS, value: $(POD).{{ include "primacy.domain" $ }}}
            - {name: PRIMACY_ALL_TLS_CERT_FILE, value: /etc/primacy/$(POD).pem}
            - {name: PRIMACY_ALL_TLS_KEY_FILE, value: /etc/primacy/$(POD).key}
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
          securityContext: {{- include "primacy.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/primacy, readOnly: true}
            - {name: data, mountPath: /var/lib/primacy}
            - {name: tmp, mountPath: /tmp}
        {{- end }}
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ .Release.Name }}}
              - secret: {name: {{ required "set secretName to the Secret with certificates and passwords" .Values.secretName }}}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
