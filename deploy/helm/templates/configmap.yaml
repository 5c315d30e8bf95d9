apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "primacy.labels" . | nindent 4 }}
data:
  {{- range $ordinal := until (int .Values.nodes) }}
  {{- $pod := printf "%s-%d" $.Release.Name $ordinal }}
  {{- with get $.Values.memberIds $pod }}
  {{ $pod }}.toml: | {{- include "primacy.joiningConfig" (dict "config" $.Values.config "id" .) | nindent 4 }}
  {{- else }}
  {{ $pod }}.toml: | {{- include "primacy.config" $ | nindent 4 }}
  {{- end }}
  {{- end }}
