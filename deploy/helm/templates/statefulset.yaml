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
  annotations:
    checksum/pod: {{ include "primacy.pod" . | sha256sum }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ $nodes }}
  # No pod becomes ready without a quorum, so they start together. Updates still replace one pod at a time, but
  # do not wait for pods with a lower number: see upgrade-wait.yaml.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "primacy.labels" . | nindent 6 }}
  template: {{- include "primacy.pod" . | nindent 4 }}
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
